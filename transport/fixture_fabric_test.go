// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !ucx

package transport

import "testing"

// fabrics are what tests of all carriers know; with the tag ucx the library itself.
var fabrics = map[string]func(testing.TB) (fabric, error){
	"RDMA of one process": func(testing.TB) (fabric, error) { return newNearFabric(), nil },
}

func parallel(t *testing.T) { t.Parallel() }
