// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"testing"

	"github.com/distorch/distorch/agent/engine/torch/torchtest"
)

// TestScenariosOnPyTorch repeats the scenarios whose subject depends on the engine.
func TestScenariosOnPyTorch(t *testing.T) {
	torchtest.Python(t)
	for name, test := range map[string]func(*testing.T){
		"three agents give the bits of one": TestThreeAgentsGiveTheBitsOfOne,
		"one flipped bit shows":             TestOneFlippedBitShows,
		"two forwards in flight":            TestTwoForwardsInFlight,
		"cancellation":                      TestCancelReleasesTheCallerAndTheSlotIsUsedAgain,
		"references and masks":              TestReferencesAndMasks,
		"sequence parallelism":              TestTokensOverTwoAgents,
		"LoRA of a deployment":              TestLoRAOfADeployment,
	} {
		t.Run(name, test)
	}
}
