// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build ucx

package transport

import "testing"

var fabrics = map[string]func(testing.TB) (fabric, error){
	"UCX over TCP":           openUCX("tcp"),
	"UCX over shared memory": openUCX("sm,self"),
}

func openUCX(transports string) func(testing.TB) (fabric, error) {
	return func(t testing.TB) (fabric, error) {
		t.Setenv("UCX_TLS", transports)
		t.Setenv("UCX_NET_DEVICES", "lo")
		return openFabric()
	}
}

// parallel does nothing, because the fabrics above change the environment.
func parallel(*testing.T) {}
