// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batch

import (
	"fmt"
	"strings"
	"testing"
)

func TestSeedsAreFollowedThroughLinks(t *testing.T) {
	const unclear = "input 1.seed comes from node 2 (N)"
	// Node 1 takes its seed from node 2. The inputs of nodes 2, 3 and so on are separated by "|".
	for _, c := range []struct{ nodes, varied, want string }{
		{`"int":7`, "", "[2.int 9.noise_seed]"},
		{`"Number":"7"`, "", "[2.Number 9.noise_seed]"},
		{`"value":7,"mode":"fixed"`, "", "[2.value 9.noise_seed]"},
		{`"seed":-1,"use_seed":true`, "", "[2.seed 9.noise_seed]"},
		{`"seed_value":7,"seed_offset":1`, "", "[2.seed_value 9.noise_seed]"},
		{`"any":["3",0]|"any":["4",0]|"value":7`, "", "[4.value 9.noise_seed]"},
		{`"a":["3",0],"b":1|"value":7`, "", "[3.value 9.noise_seed]"},
		{`"a":["3",0],"b":["4",0]|"seed":7|"value":1`, "", "[3.seed 9.noise_seed]"},
		{`"value":7`, "2", "[9.noise_seed]"},
		{`"a":["3",0],"b":["4",0]|"value":7|"value":1`, "", "vary one of 3.value, 4.value"},
		{`"on_true":["3",0],"on_false":["4",0]|"seed":7|"value":1`, "", "comes from node 2 (Switch)"},
		{`"on_true":["3",0],"on_false":["4",0],"switch":["5",0]|"seed":7|"seed":1|"value":true`, "", "[3.seed 4.seed 9.noise_seed]"},
		{`"value":16|"width":["2",0]`, "", "which also sets 3.width"},
		{`"value":16|"a":["2",0]|"steps":["3",0]`, "", "which also sets 4.steps"},
		{`"value":7|"text":["2",0]|"width":["1",0]`, "", "[2.value 9.noise_seed]"},
		{`"min":0,"max":9`, "", unclear},
		{`"image":["3",0]|"width":["4",0]|"value":512`, "", unclear},
		{`"text":"now"`, "", unclear},
		{`"any":["3",0]|"any":["2",0]`, "", unclear},
	} {
		text := `{"1":{"class_type":"N","inputs":{"seed":["2",0]}},"9":{"class_type":"N","inputs":{"noise_seed":0}}`
		for i, inputs := range strings.Split(c.nodes, "|") {
			text += fmt.Sprintf(`,"%d":{"class_type":"N","inputs":{%s}}`, i+2, inputs)
		}
		text = strings.Replace(text, `"N","inputs":{"on_true"`, `"Switch","inputs":{"on_true"`, 1)
		w, err := ParseWorkflow([]byte(text + "}"))
		if err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprint(w.SeedInputs([]Axis{{Input: Input{c.varied, "value"}}})); !strings.Contains(got, c.want) {
			t.Errorf("%s: %s, want %s", c.nodes, got, c.want)
		}
	}
}

func TestSyntaxErrorsNameTheirLine(t *testing.T) {
	for text, want := range map[string]string{
		"{\n\"1\": {\"a\": NaN,\n\n}}": "line 2: the workflow is not valid JSON: a comma",
		"{\n\n// note\n}":              "line 3: the workflow is not valid JSON: comments",
		"{\n'1': 2}":                   "line 2: the workflow is not valid JSON: text must",
		"{\n\"1\": {\n\n":              "line 2: the workflow is not valid JSON: the text ends",
		"{\"1\": 1\n\"2\": 2}":         "line 2: the workflow is not valid JSON: invalid character",
		"":                             "not a JSON object",
		`{"1": {"class_type": "N", "inputs": {"a": -Infinity}, "is_changed": [NaN]}}`: "<nil>",
	} {
		if _, err := ParseWorkflow([]byte(text)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: %v, want %s", text, err, want)
		}
	}
}
