// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
)

// The kinds of files, as ComfyUI names its folders.
const (
	kindInput  = filestore.Input
	kindOutput = filestore.Output
	kindTemp   = filestore.Temp
)

// file names one file of a ComfyUI. It is canonical (see comfy.NewFileRef), unless a worker reported it.
type file = comfy.FileRef

// storableName returns the name under which to send f to the worker. It differs from f only if the
// worker's system cannot hold that name. Files of one subfolder stay together. The pool's lock is not held.
func (w *worker) storableName(f file) file {
	w.pool.mu.Lock()
	isWindows := w.isWindows()
	w.pool.mu.Unlock()
	return filestore.StorableName(f, isWindows)
}

// isWindows reports whether the worker runs on Windows. Older ComfyUIs report os.name, and newer
// ones sys.platform. The pool's lock is held.
func (w *worker) isWindows() bool { return w.stats.System.OS == "nt" || w.stats.System.OS == "win32" }
