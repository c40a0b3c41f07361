// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package smallfile reads optional files with a size limit, such as caches and configuration.
//
// agent/calibration, agent/catalog and agent/content import this package.
package smallfile

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
)

// Read returns the content of a file of at most limit bytes. It returns nil and no error if the
// file does not exist, and an empty slice for an empty file.
func Read(path string, limit int64) ([]byte, error) {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, limit+1))
	if err == nil && int64(len(b)) > limit {
		err = fmt.Errorf("%s is larger than %d bytes", path, limit)
	}
	return b, err
}
