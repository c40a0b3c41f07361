// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"errors"
	"fmt"
	"syscall"

	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/oserror"
)

const (
	// reserveBytes covers uv, Python, bytecode and partly filled disk blocks.
	reserveBytes = 500e6
	// unpackFactor estimates the unpacked size of wheels that are not downloaded yet.
	unpackFactor = 2
)

// diskFullError reports too little disk space. missing is in bytes, and 0 if it is unknown.
type diskFullError struct {
	dir     string
	missing int64
}

func (e *diskFullError) Error() string {
	amount := "some space"
	if e.missing > 0 {
		amount = "at least " + formatBytes(e.missing)
	}
	return fmt.Sprintf("the disk of %s is too full for the installation. Free %s there, and try again. Downloads are kept", e.dir, amount)
}

func formatBytes(n int64) string { return bytesize.Decimal(n, 999.95, bytesize.Tera) }

// requireSpace fails unless the disk has space for bytes and the reserve. A disk of unknown size passes.
func (p Plan) requireSpace(bytes int64) error {
	if free, total, err := p.readSpace(p.dir); err == nil && total > 0 && free < bytes+reserveBytes {
		return &diskFullError{p.dir, bytes + reserveBytes - free}
	}
	return nil
}

func isDiskFull(err error) bool {
	_, isExplained := errors.AsType[*diskFullError](err)
	return isExplained || oserror.Is(err, syscall.ENOSPC, syscall.EDQUOT)
}

// explainFullDisk replaces an error that a full disk has caused. uv has no exit code for that cause, so
// the free space decides too.
func (p Plan) explainFullDisk(err error) error {
	if _, isExplained := errors.AsType[*diskFullError](err); !isExplained && (isDiskFull(err) || p.requireSpace(0) != nil) {
		return &diskFullError{dir: p.dir}
	}
	return err
}
