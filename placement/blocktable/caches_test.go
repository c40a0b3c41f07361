// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktable

import "testing"

func TestCausalTableCountsCachedWork(t *testing.T) {
	known, _, err := LookupVariant("wan2.1-causal-1.3b")
	if err != nil {
		t.Fatal(err)
	}
	long, err := known.Model(Workload{Text: 512})
	if err != nil {
		t.Fatal(err)
	}
	short, err := known.Model(Workload{Text: 8, Extra: map[string]int64{"caches": 2}})
	if err != nil {
		t.Fatal(err)
	}
	const blocks, tokens, width, frames = 30, 1560, 1536, 12
	if a, b := long.Runs[0].Block, short.Runs[0].Block; a.Linear != b.Linear || a.Cache < frames*2*tokens*width*2 || b.Cache != 2*a.Cache {
		t.Errorf("the prompt must add no products, and two caches must take twice the memory: %+v and %+v", a, b)
	}
	if c := long.Caches; c.Reading.Attention != blocks*4*tokens*frames*tokens*width || c.Prompt.Linear < blocks*4*512*width*width {
		t.Errorf("%+v", c)
	}
}
