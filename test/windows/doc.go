// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package windows tests the commands of distorch.exe, which DISTORCH_BIN names. Its scripts run these and other
// Go tests under Wine, for `make test-windows`. Nothing imports it.
package windows
