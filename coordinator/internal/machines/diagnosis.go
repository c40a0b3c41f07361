// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machines

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// Diagnosis is the result of examining machines.
type Diagnosis struct {
	Summary  string    `json:"summary"`
	Findings []Finding `json:"findings"` // worst first
	Skipped  []string  `json:"skipped"`  // machines that were busy
}

// SelectIdle separates the machines that may be examined from those that are running or loading a
// model, because an examination starts PyTorch. An agent that reports no usage counts as busy if a
// plan uses it.
func SelectIdle(in Input, all []Machine) (idle, busy []string) {
	for _, m := range all {
		usage := in.Samples[m.ID].Usage
		if usage.GetInUse() || usage == nil && len(m.Deployments) > 0 && m.State != Unresponsive {
			busy = append(busy, m.Name)
		} else {
			idle = append(idle, m.Name)
		}
	}
	return idle, busy
}

// NewDiagnosis sorts and summarises findings.
func NewDiagnosis(findings []Finding, skipped []string) Diagnosis {
	d := Diagnosis{Findings: append([]Finding{}, findings...), Skipped: append([]string{}, skipped...)}
	rank := func(f Finding) int { return slices.Index([]string{"broken", "warning", "note", "ok"}, f.Severity) }
	slices.SortStableFunc(d.Findings, func(a, b Finding) int { return cmp.Compare(rank(a), rank(b)) })
	problems := 0
	for _, f := range findings {
		if f.Severity == "broken" || f.Severity == "warning" {
			problems++
		}
	}
	switch {
	case problems > 0:
		d.Summary = "Found " + plaintext.Count(problems, "problem") + "."
	case len(findings) > 0:
		d.Summary = "Found no problem."
	default:
		d.Summary = "No machine was checked."
	}
	if n := len(skipped); n > 0 {
		d.Summary += fmt.Sprintf(" %s %s skipped, because a check would disturb a running model.", listNames(skipped), pick(n, "was", "were"))
	}
	return d
}
