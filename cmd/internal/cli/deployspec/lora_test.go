// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployspec

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

func TestCutStrengths(t *testing.T) {
	for text, want := range map[string]struct {
		ref       string
		strengths []float64
	}{
		"style.safetensors":             {"style.safetensors", nil},
		"style.safetensors:0.8":         {"style.safetensors", []float64{0.8}},
		"style:1:-0.25":                 {"style", []float64{1, -0.25}},
		`C:\loras\style.safetensors`:    {`C:\loras\style.safetensors`, nil},
		`C:\loras\style.safetensors:.5`: {`C:\loras\style.safetensors`, []float64{0.5}},
		"a:1:2:3":                       {"a:1", []float64{2, 3}},
	} {
		ref, s, err := CutStrengths(text)
		if err != nil || ref != want.ref || cmp.Diff(s, want.strengths) != "" {
			t.Errorf("%s: %q, %v, %v", text, ref, s, err)
		}
	}
	for _, text := range []string{"", "style:101", "style:nan", "style:inf"} {
		if _, _, err := CutStrengths(text); err == nil {
			t.Errorf("%q was taken", text)
		}
	}
	if _, err := ParseLoRAs([]string{"style:1:0"}, "add"); err == nil {
		t.Error("a deployment took two strengths of one LoRA")
	}
	if _, err := ParseLoRAs(nil, "merge"); err == nil || cmdutil.ExitCode(err) != cmdutil.ExitUsage {
		t.Errorf("a mode without a LoRA: %v", err)
	}
	if _, err := ParseLoRAs(nil, "mix"); err == nil || !strings.Contains(err.Error(), "--lora-mode") {
		t.Errorf("mode mix: %v", err)
	}
}
