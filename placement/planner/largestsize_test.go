// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner_test

import (
	"fmt"
	"regexp"
	"strconv"
	"testing"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

func TestLargestSize(t *testing.T) {
	for _, c := range []struct {
		workload string
		pixels   int64
		want     string
	}{
		{"1280x720,frames=193", 1280 * 720 * 180, "177 frames of 1280x720"},
		{"1280x720,frames=6", 1280 * 720 * 5, "5 frames of 1280x720"},
		{"1280x720,frames=5", 800 * 450, "5 frames of 320x192"},
		{"4096x2048", 2048 * 1024, "2048x1024"},
		{"1024x1024", 100, ""},
		{"64x64", 100, ""},
	} {
		words, _, _ := planner.ParseWorkload(c.workload)
		got := planner.LargestSize(words, 4, func(w map[string]int64) bool { return w["width"]*w["height"]*max(1, w["frames"]) <= c.pixels })
		if got != c.want {
			t.Errorf("%s: %q, want %q", c.workload, got, c.want)
		}
	}
}

func TestRefusalGivesTheLargestSizeThatFits(t *testing.T) {
	q := question(t, "wan2.1-14b-lightning-fp8", household(t, "1gbps", "rtx3060-12gb"))
	place := func(frames int) error {
		q.Tables.Workload = fmt.Sprintf("1280x720,frames=%d,tokens=512", frames)
		placed, err := q.Source.Place(q.Tables, placement.Objective{}, planner.Limits{}, planner.Full)
		if err != nil {
			t.Fatal(err)
		}
		return placed.Err
	}
	refusal := fmt.Sprint(place(401))
	match := regexp.MustCompile(`this size is too large: .*; the largest size that fits is (\d+) frames of 1280x720;`).FindStringSubmatch(refusal)
	if match == nil {
		t.Fatal(refusal)
	}
	if frames, _ := strconv.Atoi(match[1]); frames%4 != 1 || place(frames) != nil || place(frames+4) == nil {
		t.Errorf("that is not the largest size: %s", refusal)
	}
}
