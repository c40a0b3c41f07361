// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package freezetest suspends a process for a test on Linux.
//
// Only tests import it.
package freezetest
