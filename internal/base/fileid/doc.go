// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package fileid distinguishes files that have the same size and modification time, as two models from one
// archive can. Any package may import it.
package fileid
