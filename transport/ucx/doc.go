// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package ucx performs RDMA writes to other machines through the UCX library, which supports InfiniBand and
// RoCE. It is empty without the build tag ucx, which needs cgo and the library.
//
// The transport imports it. It must not import anything of distorch.
//
// Memory that peers may write stays allocated until Close, because only an RDMA device can keep a late write
// out of freed memory. UCX allocates all of it. Go memory is unsafe here: UCX caches registrations by address,
// and the Go runtime releases pages without telling it.
package ucx
