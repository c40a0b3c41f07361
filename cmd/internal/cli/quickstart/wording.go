// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quickstart

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/bytesize"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func countAgents(n int) string {
	if n == 1 {
		return "1 agent"
	}
	return fmt.Sprintf("%d agents", n)
}

// joinWords lists words as "a, b and c".
func joinWords(words []string) string {
	if last := len(words) - 1; last > 0 {
		return strings.Join(words[:last], ", ") + " and " + words[last]
	}
	return strings.Join(words, "")
}

// describeBlocks names a stage's blocks, which are numbered from 0 as in every plan.
func describeBlocks(s *pb.Stage) string {
	switch s.Blocks {
	case 0:
		return "no block"
	case 1:
		return fmt.Sprintf("block %d", s.FirstBlock)
	}
	return fmt.Sprintf("blocks %d-%d", s.FirstBlock, s.FirstBlock+s.Blocks-1)
}

// drawSplit returns one line for each stage of a plan, with a bar that marks the stage's blocks.
func drawSplit(plan *pb.Plan) (lines []string) {
	for _, s := range plan.Stages {
		before, own := int(s.FirstBlock), int(s.Blocks)
		bar := strings.Repeat("...", before) + strings.Repeat("###", own) + strings.Repeat("...", max(0, demoBlocks-before-own))
		lines = append(lines, fmt.Sprintf("agent %s  [%s]  %-10s  needs %s", s.NodeName, bar, describeBlocks(s), bytesize.Memory(s.GetForecast().GetPeakBytes())))
	}
	return lines
}

// describeMoves lists the stages of the plan after that are not in the plan before, such as
// "block 1 to agent spare".
func describeMoves(before, after *pb.Plan) string {
	var moves []string
	for _, s := range after.Stages {
		isUnchanged := slices.ContainsFunc(before.Stages, func(old *pb.Stage) bool {
			return old.NodeName == s.NodeName && old.FirstBlock == s.FirstBlock && old.Blocks == s.Blocks
		})
		if !isUnchanged {
			moves = append(moves, describeBlocks(s)+" to agent "+s.NodeName)
		}
	}
	return joinWords(moves)
}

// conclude returns the demo's conclusion. It says that the model is too large only if the
// coordinator refused every agent.
func conclude(agents int, fitsOneAgent bool) string {
	model := "a model that fits none of them alone"
	if fitsOneAgent {
		model = "the model"
	}
	return fmt.Sprintf("Conclusion: %s ran %s, and killing an agent did not change the image.", countAgents(agents), model)
}
