// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"bytes"
	"encoding/json"
	"fmt"

	"github.com/distorch/distorch/placement/report"
	"github.com/distorch/distorch/placement/whatif"
)

// whatIfSchema names the JSON form of a report without a plan.
const whatIfSchema = "distorch.what-if/1"

// Report answers a [Question]. Its JSON form is docs/schema/plan.schema.json.
type Report struct {
	Plan    *report.Report // nil if the model does not fit
	Verdict *Verdict       // nil unless the question asks for it and the model fits
	WhatIf  []whatif.Row   // the cluster as it is, then each change
	// CutShort lists the parts that the question's budget has cut short: [IncompletePlan] and [IncompleteComparisons].
	CutShort []string
	Chart    []byte // SVG, if the question asks for it; not part of the JSON form
}

// envelope has the fields that the JSON form has beside those of the plan, or instead of them.
type envelope struct {
	Schema   string       `json:"schema,omitempty"`
	WhatIf   []whatif.Row `json:"what_if,omitempty"`
	Verdict  *Verdict     `json:"verdict,omitempty"`
	CutShort []string     `json:"cut_short,omitempty"`
}

// MarshalJSON writes the plan's object with the verdict and the cuts as further fields.
func (r *Report) MarshalJSON() ([]byte, error) {
	if r.Plan == nil {
		return marshal(envelope{Schema: whatIfSchema, WhatIf: r.WhatIf, CutShort: r.CutShort})
	}
	plan, err := marshal(r.Plan)
	if err != nil || r.Verdict == nil && len(r.CutShort) == 0 {
		return plan, err
	}
	more, err := marshal(envelope{Verdict: r.Verdict, CutShort: r.CutShort})
	if err != nil {
		return nil, err
	}
	return append(append(plan[:len(plan)-1], ','), more[1:]...), nil // joins the two objects
}

// marshal encodes a value without escaping HTML and without a final newline.
func marshal(v any) ([]byte, error) {
	var b bytes.Buffer
	enc := json.NewEncoder(&b)
	enc.SetEscapeHTML(false)
	err := enc.Encode(v)
	return bytes.TrimSpace(b.Bytes()), err
}

// ParseReport reads the JSON form.
func ParseReport(data []byte) (*Report, error) {
	var e envelope
	if err := json.Unmarshal(data, &e); err != nil {
		return nil, fmt.Errorf("read plan: %w", err)
	}
	r := &Report{Verdict: e.Verdict, WhatIf: e.WhatIf, CutShort: e.CutShort}
	if e.Schema == whatIfSchema {
		return r, nil
	}
	var err error
	r.Plan, err = report.Parse(data)
	return r, err
}
