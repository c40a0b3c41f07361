// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package autostart starts distorch when the current user logs in. It needs no administrator. The
// entry is a Run value in the registry on Windows, a launch agent on macOS, and an XDG autostart file
// elsewhere. The entry is the only state.
//
// The setup manager imports it. System services belong to cmd/internal/service.
package autostart
