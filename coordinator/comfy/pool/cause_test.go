// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// packCauses returns the codes that comfyui/tests/endpoint/test_causes.py requires of the real node pack.
func packCauses(t *testing.T) (exceptions map[string]string, menus map[string]json.RawMessage) {
	t.Helper()
	raw, err := os.ReadFile("../../../comfyui/tests/testdata/causes.json")
	if err != nil {
		t.Fatal(err)
	}
	var causes struct {
		Exceptions map[string]string
		Menus      map[string]json.RawMessage
	}
	if err := json.Unmarshal(raw, &causes); err != nil {
		t.Fatal(err)
	}
	return causes.Exceptions, causes.Menus
}

func TestExceptionsDecideByType(t *testing.T) {
	exceptions, _ := packCauses(t)
	const allocated = `"UNETLoaderDisTorch2MultiGPU", "inputs": {"expert_mode_allocations": "cuda:0,6gb;cpu,*", `
	for _, c := range []struct {
		cause    string
		lacks    bool // the worker has no file of the model
		attempts int
		want     string // in the prompt's error; empty for success
	}{
		{"refused", false, 2, ""},
		{"refused", true, 1, "other words; copy the model's file to a ComfyUI worker"},
		{"first step", false, 2, "other words"},     // again without the allocation
		{"first step without memory", false, 3, ""}, // and then with the worker's own loader
		{"later step", false, 1, "other words"},
	} {
		cfg := comfyworker.Config{Files: usual(), Node: func(_ context.Context, n comfyworker.Node, _ int) error {
			if n.Class == DefaultLoader {
				return &comfyworker.Exception{Type: exceptions[c.cause], Message: "other words"}
			}
			return nil
		}}
		if c.lacks {
			cfg.Files["UNETLoader.unet_name"] = nil
		}
		prompt := basic
		if c.cause != "refused" {
			prompt = strings.Replace(basic, `"UNETLoader", "inputs": {`, allocated, 1)
		}
		w := packed(t, cfg, "flux.safetensors")
		_, _, err := ran(t, clustered(t, []Model{{File: "flux.safetensors"}}, w), prompted(t, "p", prompt))
		if len(w.Prompts()) != c.attempts || (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: %v after %d attempts", c, err, len(w.Prompts()))
		}
	}
}

func TestWorkerWithoutClusterGivesItsPromptBack(t *testing.T) {
	exceptions, _ := packCauses(t)
	cfg := comfyworker.Config{Files: usual(), Node: func(context.Context, comfyworker.Node, int) error {
		return &comfyworker.Exception{Type: exceptions["unreachable"], Message: "other words"}
	}}
	w := packed(t, cfg, "flux.safetensors")
	_, _, err := ran(t, clustered(t, []Model{{File: "flux.safetensors"}}, w), prompted(t, "p", basic))
	if !errors.Is(err, comfy.ErrWorkerLost) || !strings.Contains(err.Error(), "other words") {
		t.Errorf("the run ended with %v", err)
	}
}

func TestPackRecognisesTheClientID(t *testing.T) {
	var pack struct{ Client string }
	raw, _ := os.ReadFile("../../../comfyui/tests/testdata/causes.json")
	if err := json.Unmarshal(raw, &pack); err != nil {
		t.Fatal(err)
	}
	if id := newClientID(); !regexp.MustCompile("^" + pack.Client + "$").MatchString(id) {
		t.Errorf("%s does not match %s", id, pack.Client)
	}
}

func TestMenusDecideByCode(t *testing.T) {
	_, menus := packCauses(t)
	for cause, c := range map[string]struct{ needsLine, hasProblem bool }{
		"no line": {true, true}, "refused line": {true, true}, "cluster down": {false, true}, "no answer yet": {false, false},
	} {
		loader := fmt.Appendf(nil, `{"input": {"required": {"model": [["(no cluster)"], %s]}}}`, menus[cause])
		if problem := connectionProblem("den", loader); needsLine(loader) != c.needsLine || (problem != "") != c.hasProblem {
			t.Errorf("%s: needs a line %v, problem %q", cause, needsLine(loader), problem)
		}
	}
}
