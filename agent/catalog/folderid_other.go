// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !unix

package catalog

import (
	"io/fs"
	"strings"
)

// folderID tells a folder from every other: its path without links, as Windows
// compares names.
type folderID struct{ path string }

func folderOf(path string, _ fs.FileInfo) folderID { return folderID{strings.ToLower(path)} }
