// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package version lists the releases of ComfyUI that changed its API.
//
// Only coordinator/comfy and its internal packages import it.
package version

import (
	"fmt"
	"strings"
)

// Release is a version of ComfyUI: 1.2.3 is 1_002_003.
type Release int

// The releases in which ComfyUI changed an answer that clients read, so that what
// suits the older ones misleads the newer ones. The API answers as its workers do.
const (
	WithCreateTime   Release = 3_069  // in extra_data
	WithMissingNode  Release = 12_000 // the error missing_node_type in place of invalid_prompt
	WithReplacements Release = 14_000 // of node classes, told by a feature flag
	WithCycles       Release = 20_000 // errors name a cycle
	WithMilliseconds Release = 21_000 // times of user data, in seconds before
	WithCanonicalIDs Release = 25_000 // a prompt's id is a UUID
	WithUserCSS      Release = 34_000 // is empty where there is none, a 404 before
	Newest           Release = 1 << 30
)

// Parse reads what a worker calls its version; what is none is the newest.
func Parse(text string) Release {
	var major, minor, patch int
	if n, _ := fmt.Sscanf(strings.TrimPrefix(text, "v"), "%d.%d.%d", &major, &minor, &patch); n < 2 { //nolint:errcheck // n says as much
		return Newest
	}
	return Release(major*1_000_000 + minor*1_000 + patch)
}
