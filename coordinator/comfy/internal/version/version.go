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

// The releases in which ComfyUI changed a response incompatibly. The farm's API responds like the
// release that its workers run.
const (
	WithCreateTime   Release = 3_069  // extra_data has the creation time
	WithMissingNode  Release = 12_000 // the error missing_node_type replaces invalid_prompt
	WithReplacements Release = 14_000 // a feature flag announces replacements of node classes
	WithCycles       Release = 20_000 // errors name a cycle
	WithMilliseconds Release = 21_000 // user data has times in milliseconds instead of seconds
	WithCanonicalIDs Release = 25_000 // a prompt's id is a UUID
	WithUserCSS      Release = 34_000 // a missing user.css is empty instead of a 404
	Newest           Release = 1 << 30
)

// Parse reads a worker's version string. It returns Newest if the string is not a version.
func Parse(text string) Release {
	var major, minor, patch int
	if n, _ := fmt.Sscanf(strings.TrimPrefix(text, "v"), "%d.%d.%d", &major, &minor, &patch); n < 2 { //nolint:errcheck // n says as much
		return Newest
	}
	return Release(major*1_000_000 + minor*1_000 + patch)
}
