// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batch

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
)

func TestVariationsAreTheProduct(t *testing.T) {
	axes := []Axis{{Input{"6", "text"}, []json.RawMessage{[]byte(`"a"`), []byte(`"b"`)}}, {Input{"3", "cfg"}, []json.RawMessage{[]byte("1"), []byte("2.5")}}}
	v, err := NewVariations("7, 18446744073709551614..18446744073709551615", axes, 12)
	if err != nil || v.Len() != 12 {
		t.Fatal(v, err)
	}
	for index, want := range map[int]string{
		0:  `[{6.text "a"} {3.cfg 1} {seed 7}]`,
		4:  `[{6.text "a"} {3.cfg 2.5} {seed 18446744073709551614}]`,
		11: `[{6.text "b"} {3.cfg 2.5} {seed 18446744073709551615}]`,
	} {
		if got := fmt.Sprintf("%s", v.Parameters(index)); got != want {
			t.Errorf("prompt %d: %s, want %s", index, got, want)
		}
	}
}

func TestBadSeeds(t *testing.T) {
	for seeds, want := range map[string]string{
		"1..1000000000":           "1000000000 prompts, and the limit is 100000",
		"0..18446744073709551615": "18446744073709551616 prompts",
		"5..1":                    "write 1..5",
		"1-500":                   "as in 1..500",
		"-1":                      "not a seed",
		"1..1,000":                "thousands separators",
	} {
		if _, err := NewVariations(seeds, nil, MaxPrompts); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %s", seeds, err, want)
		}
	}
}

func TestWorkflowInputs(t *testing.T) {
	w, err := ParseWorkflow([]byte(`{
		"3": {"class_type": "KSampler", "inputs": {"seed": ["10", 0], "cfg": 1}},
		"4": {"class_type": "RandomNoise", "inputs": {"noise_seed": 1}},
		"6": {"class_type": "Encode", "inputs": {"text": ""}, "_meta": {"title": "Prompt v1.2"}},
		"7": {"class_type": "Encode", "inputs": {"size.width": 1}, "_meta": {"title": "Twice"}},
		"10": {"class_type": "PrimitiveInt", "inputs": {"value": 5}, "_meta": {"title": "Twice"}}}`))
	if err != nil {
		t.Fatal(err)
	}
	if seeds, err := w.SeedInputs(nil); fmt.Sprint(seeds) != "[10.value 4.noise_seed]" {
		t.Errorf("seed inputs: %v, %v", seeds, err)
	}
	for name, want := range map[string]string{
		"prompt v1.2.text": "6.text <nil>",
		"KSampler.cfg":     "3.cfg <nil>",
		"7.size.width":     "7.size.width <nil>",
		"Twice.value":      "nodes 7, 10 have the title",
		"3.seed":           "linked to node 10 (Twice)",
		"3.cgf":            "can be varied: cfg",
		"99.text":          "its nodes are 3 (KSampler)",
		"text":             "not NODE.INPUT",
	} {
		if in, err := w.FindInput(name); !strings.Contains(fmt.Sprint(in, err), want) {
			t.Errorf("%s: %v %v, want %s", name, in, err, want)
		}
	}
	if _, err := ParseWorkflow([]byte(`{"last_node_id": 9, "nodes": [], "links": []}`)); err == nil || !strings.Contains(err.Error(), "editor's format; in ComfyUI, choose File > Export (API)") {
		t.Errorf("a workflow of the editor: %v", err)
	}
}
