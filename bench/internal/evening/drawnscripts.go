// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"time"
)

// These are the shares of the public trace GenTD26. comfyui/tests/simulation/public_trace.py has their source.
const (
	drawnRuns       = 15
	textShare       = 0.66
	checkpointShare = 0.23
	loraShare       = 0.29
	breakShare      = 0.03
	medianThinkTime = 42 * time.Second
	thinkDeviation  = 1.19 // of the logarithm
	maxThinkTime    = 10 * time.Minute
	breakTime       = 15 * time.Minute
)

// drawScript returns the text of an evening with SDXL. All properties of a Run are drawn independently.
func drawScript(seed uint64) string {
	draws := rand.New(rand.NewPCG(seed, 0))
	var text strings.Builder
	for run := range drawnRuns {
		words := []string{fmt.Sprint("images=", drawImageCount(draws)), fmt.Sprint("pause=", drawPause(draws))}
		changesCheckpoint := run > 0 && draws.Float64() < checkpointShare
		if changesCheckpoint {
			words = append(words, "checkpoint")
		}
		if run == 0 || changesCheckpoint {
			words = append(words, map[bool]string{true: "lora", false: "no-lora"}[draws.Float64() < loraShare])
		}
		if draws.Float64() < textShare {
			words = append(words, "text")
		}
		fmt.Fprintf(&text, "Run %d: %s\n", run+1, strings.Join(words, " "))
	}
	return text.String()
}

// drawImageCount returns 1, 2, 4 or 8 for 43, 9, 26 and 21 of 99 requests.
func drawImageCount(draws *rand.Rand) int {
	switch request := draws.IntN(99); {
	case request < 43:
		return 1
	case request < 43+9:
		return 2
	case request < 43+9+26:
		return 4
	}
	return 8
}

func drawPause(draws *rand.Rand) time.Duration {
	if draws.Float64() < breakShare {
		return breakTime
	}
	pause := time.Duration(float64(medianThinkTime) * math.Exp(thinkDeviation*draws.NormFloat64()))
	return min(max(pause, editLead), maxThinkTime).Round(time.Second)
}
