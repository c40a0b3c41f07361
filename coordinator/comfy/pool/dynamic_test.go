// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// dynamicKinds has a dynamic input x of each kind, and the values that give one of its parts a value. Both are
// format strings, of the inputs that x stands for and of that value.
func dynamicKinds() map[string][2]string {
	return map[string][2]string{
		"group":    {`["COMFY_DYNAMICGROUP_V3",{"template":%s,"min":1,"max":5}]`, `"x.3.file":%q`},
		"autogrow": {`["COMFY_AUTOGROW_V3",{"template":{"input":%s,"prefix":"file","min":0,"max":5}}]`, `"x.file2":%q`},
		"names":    {`["COMFY_AUTOGROW_V3",{"template":{"input":%s,"names":["left","right"],"min":0}}]`, `"x.right":%q`},
		"slot":     {`["COMFY_DYNAMICSLOT_V3",{"slotType":"INT","inputs":%s}]`, `"x":1,"x.file":%q`},
		"menu": {
			`["COMFY_DYNAMICCOMBO_V3",{"options":[{"key":"other","inputs":{"required":{"file":[["only-b","neither"]]}}},{"key":"this","inputs":%s}]}]`,
			`"x":"this","x.file":%q`,
		},
		"nested": {
			`["COMFY_DYNAMICCOMBO_V3",{"options":[{"key":"this","inputs":{"required":{"rows":["COMFY_DYNAMICGROUP_V3",{"template":%s}]}}}]}]`,
			`"x":"this","x.rows.0.file":%q`,
		},
	}
}

// withDynamicInput returns a worker whose class Stack has the input x.
func withDynamicInput(t *testing.T, spec string) *comfyworker.Worker {
	t.Helper()
	class := `{"input":{"required":{"x":` + spec + `}},"output":[],"output_node":true}`
	return scripted(t, comfyworker.Config{Classes: map[string]json.RawMessage{"Stack": json.RawMessage(class)}})
}

// submitStack submits a node of the class Stack, and returns the status and the body.
func (s splitServer) submitStack(values string) (int, string) {
	return s.submit(&comfy.Prompt{Graph: json.RawMessage(`{"1":{"class_type":"Stack","inputs":{` + values + `}}}`)})
}

// requireOnlySecond submits a node several times, and returns what the second worker has received. The first must get nothing.
func requireOnlySecond(t *testing.T, a, b *comfyworker.Worker, values string) (splitServer, string) {
	t.Helper()
	p := started(t, Config{}, a, b)
	s := startSplitServer(t, p, t.TempDir(), &recordMap{all: map[string][]byte{}})
	for range 4 {
		if status, body := s.submitStack(values); status != 200 {
			t.Fatalf("%d %s", status, body)
		}
	}
	s.awaitHistory(t, p, 4)
	if len(a.Prompts()) != 0 || len(b.Prompts()) != 4 {
		t.Fatalf("the workers got %d and %d prompts, want 0 and 4", len(a.Prompts()), len(b.Prompts()))
	}
	return s, string(b.Prompts()[0])
}

func TestMenusOfDynamicInputsPlacePrompts(t *testing.T) {
	for name, kind := range dynamicKinds() {
		t.Run(name, func(t *testing.T) {
			having := func(files string) *comfyworker.Worker {
				return withDynamicInput(t, fmt.Sprintf(kind[0], `{"required":{"file":["COMBO",{"options":[`+files+`]}]}}`))
			}
			s, sent := requireOnlySecond(t, having(`"both"`), having(`"both","only-b","sub\\file"`), fmt.Sprintf(kind[1], "sub/file"))
			if !strings.Contains(sent, `"sub\\file"`) {
				t.Errorf("the worker got other slashes than its own: %s", sent)
			}
			if status, body := s.submitStack(fmt.Sprintf(kind[1], "neither")); status != 400 || !strings.Contains(body, `'neither' not in ['both', 'only-b', `) {
				t.Errorf("a file that no worker has: %d %s", status, body)
			}
		})
	}
}

func TestEntriesAndPartsOfDynamicMenusPlacePrompts(t *testing.T) {
	const menu = `["COMFY_DYNAMICCOMBO_V3",{"options":[{"key":"old","inputs":{"required":{}%s}}%s]}]`
	for name, tc := range map[string]struct{ first, second, values string }{
		"a new entry": {fmt.Sprintf(menu, "", ""), fmt.Sprintf(menu, "", `,{"key":"new","inputs":{"required":{}}}`), `"x":"new"`},
		"a new part":  {fmt.Sprintf(menu, "", ""), fmt.Sprintf(menu, `,"optional":{"n":["INT",{}]}`, ""), `"x":"old","x.n":1`},
	} {
		t.Run(name, func(t *testing.T) {
			requireOnlySecond(t, withDynamicInput(t, tc.first), withDynamicInput(t, tc.second), tc.values)
		})
	}
}

func TestLoopNodes(t *testing.T) {
	g, err := parseGraph([]byte(`{
		"before": {"class_type": "EmptyImage", "inputs": {}},
		"start": {"class_type": "StartLoop", "inputs": {"initial_iteration_value": ["before", 0]}},
		"body": {"class_type": "ImageInvert", "inputs": {"image": ["start", 4]}},
		"end": {"class_type": "EndLoop", "inputs": {"output_value": ["body", 0]}},
		"save": {"class_type": "SaveImage", "inputs": {"images": ["end", 0]}}}`))
	if got := slices.Sorted(maps.Keys(g.findLoopNodes([]string{"save"}))); err != nil || !slices.Equal(got, []string{"body", "start"}) {
		t.Errorf("%v, %v", got, err)
	}
}
