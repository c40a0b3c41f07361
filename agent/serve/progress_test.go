// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import "testing"

func TestProgressOfAStage(t *testing.T) {
	for sample, want := range map[progress]bool{
		{device: 1, isBusy: true}: true,
		{received: 1}:             true,
		{isBusy: true}:            false,
		{device: 1}:               false, // the work of another stage
	} {
		if got := sample.since(progress{}); got.Advanced != want || got.Idle == sample.isBusy {
			t.Errorf("%+v: %v", sample, got)
		}
	}
}
