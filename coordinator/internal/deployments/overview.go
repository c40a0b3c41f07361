// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployments

import (
	"fmt"
	"maps"
	"net/url"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// OverviewKind is the kind and the id of the one live object that sums up all deployments.
const OverviewKind = "deployments"

// Overview is the head of the list of deployments.
type Overview struct {
	Headline string         `json:"headline"`
	Troubles []live.Trouble `json:"troubles"` // the first error of each deployment
}

func overviewOf(objects map[string]*Deployment) Overview {
	o, counts := Overview{Troubles: []live.Trouble{}}, map[string]int{}
	for _, name := range slices.Sorted(maps.Keys(objects)) {
		d := objects[name]
		counts[d.State]++
		if len(d.Troubles) > 0 && d.Troubles[0].Level == live.Error && len(o.Troubles) < maxTroubles {
			t := d.Troubles[0]
			t.What, t.Href = d.Label+": "+t.What, "#/deployments/"+url.PathEscape(name)
			o.Troubles = append(o.Troubles, t)
		}
	}
	var parts []string
	add := func(n int, singular, plural string) {
		subject := fmt.Sprint(n)
		if len(parts) == 0 {
			subject = plaintext.Count(n, "model")
		}
		if n == 1 {
			parts = append(parts, subject+" "+singular)
		} else if n > 1 {
			parts = append(parts, subject+" "+plural)
		}
	}
	add(counts[Ready], "is ready", "are ready")
	add(counts[Placing]+counts[Loading]+counts[recovering], "is loading", "are loading")
	add(counts[view.Waiting], "waits for memory", "wait for memory")
	add(counts[Failed]+counts[Infeasible], "cannot run", "cannot run")
	add(counts[view.Evicted], "is not on a GPU", "are not on a GPU")
	if o.Headline = listAnd(parts, len(parts)) + "."; len(parts) == 0 {
		o.Headline = "No model is deployed."
	}
	return o
}
