// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !ucx || !linux || !cgo

package transport

// UCX returns an empty version and no error, because this build has no UCX library.
func UCX() (version string, err error) { return "", nil }

// openFabric returns nil, because this build has no UCX library.
func openFabric() (fabric, error) { return nil, nil }
