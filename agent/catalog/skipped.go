// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/gguf"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// Skipped is a file that is no model this build can run, or a link that leads
// nowhere, and why.
type Skipped struct {
	Path    string
	Err     error
	Bytes   int64 // that it has now
	Growing bool  // it is still being written: it is looked at again
}

// Other reports whether it is a file of no known family, in a quantisation that this build does
// not read.
func (s Skipped) Other() bool {
	r, ok := errors.AsType[*arch.Refusal](s.Err)
	return ok && errors.Is(r, arch.ErrNotSupported) && r.Reason == "family"
}

// Unsupported says whether it is a sound file of a model, variant or form that this
// build does not run.
func (s Skipped) Unsupported() bool {
	return errors.Is(s.Err, arch.ErrNotSupported) || errors.Is(s.Err, checkpoint.ErrUnsupported)
}

// maxReason bounds what is said of one file.
const maxReason = 400

// Reason is why it is not used, without its path.
func (s Skipped) Reason() string {
	if n, ok := errors.AsType[*fetch.Note](s.Err); ok {
		return n.Error()
	}
	if s.Growing {
		return fmt.Sprintf("it is still being written (%v so far) and is used once it is complete", tensor.Bytes(s.Bytes))
	}
	r := strings.TrimPrefix(s.Err.Error(), "open ")
	r = strings.TrimPrefix(strings.TrimPrefix(r, "checkpoint: "), s.Path+": ")
	return plaintext.Truncate(r, maxReason, " …")
}

const (
	// settled is how long a file that ends early must have been left alone to
	// count as cut off rather than as still being written.
	settled = time.Minute
	// reserved is from what size on programs that copy and download may take a
	// file's whole room before they fill it.
	reserved = 64 << 20
)

var errUnwritten = errors.New("its end is not written yet")

// downloading says whether aria2 has not finished a file: as long, it keeps another
// one beside it, also while it pauses.
func downloading(path string) bool {
	_, err := os.Stat(path + ".aria2")
	return err == nil
}

// unwritten says whether a file has its size and zeros at its end, as programs leave
// them that have only reserved its room.
func unwritten(path string, size int64) bool {
	if size < reserved {
		return false
	}
	f, err := os.Open(path)
	if err != nil {
		return false // its reader says why
	}
	defer f.Close() //nolint:errcheck // was only read
	end := make([]byte, 64<<10)
	if _, err := f.ReadAt(end, size-int64(len(end))); err != nil {
		return false
	}
	return !slices.ContainsFunc(end, func(b byte) bool { return b != 0 })
}

// passing says whether an error is of the system, and may be gone without a
// change of the file.
func passing(err error) bool {
	_, ok := errors.AsType[*fs.PathError](err)
	return ok
}

// locked says whether another program writes the file and lets nobody read it:
// ERROR_SHARING_VIOLATION of Windows.
func locked(err error) bool {
	return runtime.GOOS == "windows" && errors.Is(err, syscall.Errno(32))
}

// endsEarly says whether a file is sound as far as it goes.
func endsEarly(err error) bool {
	if e, ok := errors.AsType[*safetensors.FormatError](err); ok {
		return slices.Contains([]safetensors.Reason{
			safetensors.EmptyFile, safetensors.TooShort, safetensors.HeaderTruncated, safetensors.OffsetsOutside, safetensors.ChangedOnDisk,
		}, e.Reason)
	}
	e, ok := errors.AsType[*gguf.FormatError](err)
	return ok && slices.Contains([]gguf.Reason{
		gguf.EmptyFile, gguf.HeaderTruncated, gguf.CountTooLarge, gguf.LengthTooLarge, gguf.OffsetOutside, gguf.ChangedOnDisk,
	}, e.Reason)
}
