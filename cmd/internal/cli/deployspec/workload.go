// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployspec

import (
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/placement/planner"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// WorkloadHelp is the usage text of --workload.
const WorkloadHelp = "largest `request` to reserve memory for: WxH and comma-separated options, such as 832x480,frames=81; the options are frames=N, tokens=N (512), batch=N (1), in_flight=N (2), mask=1, and ref=WxH for each reference image"

// ParseWorkload parses --workload. The result inFlight is 0 if it is not given.
func ParseWorkload(text string) (words map[string]int64, inFlight uint32, err error) {
	return planner.ParseWorkload(text)
}

// FormatWorkload is the inverse of ParseWorkload.
func FormatWorkload(words map[string]int64) string { return planner.FormatWorkload(words) }

// NoteDefaults prints each workload dimension that was not given and took the model family's default.
func NoteDefaults(w io.Writer, asked, taken map[string]int64) {
	for _, word := range slices.Sorted(maps.Keys(taken)) {
		if _, said := asked[word]; said || word == "text_tokens" || word == "batch" {
			continue
		}
		fmt.Fprintf(w, "distorch: using the default %s=%d; to change it, give --workload %dx%d,%[1]s=N\n", word, taken[word], taken["width"], taken["height"])
	}
}

// Workload parses --workload and fills in the defaults for tokens and batch.
func Workload(text string) (*pb.Workload, error) {
	words, inFlight, err := ParseWorkload(text)
	if err != nil {
		return nil, cmdutil.UsageError(err)
	}
	for word, n := range map[string]int64{"text_tokens": 512, "batch": 1} { // as in WorkloadHelp, whatever the model's family
		if _, ok := words[word]; !ok {
			words[word] = n
		}
	}
	return &pb.Workload{Dims: words, InFlight: inFlight}, nil
}
