// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build ucx && linux && cgo

package transport

import "github.com/distorch/distorch/transport/ucx"

// UCX returns the version of the UCX library, and an error if it finds no device.
func UCX() (version string, err error) {
	f, err := ucx.Open()
	if err == nil {
		err = f.Close()
	}
	return ucx.Version(), err
}

func openFabric() (fabric, error) {
	f, err := ucx.Open()
	if err != nil {
		return nil, err
	}
	return ucxFabric{f}, nil
}

type ucxFabric struct{ *ucx.Fabric }

func (ucxFabric) Version() string { return ucx.Version() }

func (f ucxFabric) Connect(address, key []byte) (fabricConn, error) {
	w, err := f.Fabric.Connect(address, key)
	if err != nil {
		return nil, err
	}
	return w, nil
}
