// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"errors"
	"runtime"
)

// isBrowser is true in the WebAssembly module. The Planner page cannot ask for manual placements, what-if changes,
// explanations or charts. Branches on this constant let the linker omit them from the download.
const isBrowser = runtime.GOOS == "js"

var errNotInBrowser = errors.New("the browser's planner has no manual placements, what-if changes, explanations or charts; use distorch plan")
