// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan_test

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// releasedPlanCases returns the arguments of the recorded plans: an example cluster, then flags.
func releasedPlanCases() (cases []string) {
	for _, cluster := range []string{"home-two-pcs-1gbe", "home-two-pcs-10gbe", "mixed-three-pcs-wifi"} {
		for _, flags := range []string{
			"--model flux1-dev-kontext_fp8_scaled", "--model qwen-image", "--model wan2.2-14b --explain", "--model ltx-2.3-fp8",
			"--model z-image --objective pair", "--model flux1-dev --stored q8_0 --objective throughput",
		} {
			cases = append(cases, cluster+" "+flags)
		}
	}
	return append(cases,
		"home-two-pcs-1gbe --model qwen-image --fit strict",
		"home-two-pcs-1gbe --model qwen-image --fit strict --what-if stored=fp8",
		"home-two-pcs-1gbe --model wan2.1-14b --what-if workload=640x640,frames=33 --what-if split=tokens",
		"home-two-pcs-1gbe --model flux1-dev --objective batch=4 --max-pipelines 1",
		"home-two-pcs-1gbe --model flux1-dev --pin den=40 --pin bedroom=17",
		"home-two-pcs-1gbe --model wan2.1-14b --virtual-vram 8GB",
		"home-two-pcs-10gbe --model wan2.1-14b --kv int8 --workload 640x640",
		"home-two-pcs-10gbe --model ../../demo/demo.safetensors --workload 128x128",
		"home-two-pcs-10gbe --model ../../demo/demo.safetensors --stored fp8",
		"two-8x4090-servers --model wan2.1-14b",
		"workshop-eight-hosts --model qwen-image",
		"lab-64-nodes --model flux1-dev",
	)
}

// TestReleasedPlanJSON compares `plan -o json` with recorded plans. The first line of the record lists the released
// fields, and other fields are ignored. Each further line has a plan's exit code, its main values, and a digest of each
// top-level field.
func TestReleasedPlanJSON(t *testing.T) {
	t.Parallel()
	const file = "cmd/internal/cli/plan/testdata/released-plans.txt"
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	fieldList, recorded, _ := strings.Cut(string(text), "\n")
	released := strings.Fields(fieldList)
	var lines strings.Builder
	for _, c := range releasedPlanCases() {
		words := strings.Fields(c)
		for i := range words {
			words[i] = strings.TrimPrefix(words[i], "../../") // the record names files relative to cmd/distorch
		}
		r := offline(append([]string{"plan", "-o", "json", "--cluster", "examples/clusters/" + words[0] + ".yaml"}, words[1:]...)...)
		out, code := []byte(r.stdout), r.code
		plan := map[string]any{}
		if err := json.Unmarshal(out, &plan); err != nil && len(out) > 0 {
			t.Fatalf("%s: %v", c, err)
		}
		plan, _ = releasedPart(plan, "", released).(map[string]any)
		fmt.Fprintf(&lines, "%s: exit %d, objective %v, workload %v, step_seconds %v;", c, code, plan["objective"], plan["workload"], plan["step_seconds"])
		for _, field := range slices.Sorted(maps.Keys(plan)) {
			sum := sha256.Sum256(fmt.Append(nil, plan[field]))
			fmt.Fprintf(&lines, " %s=%x", field, sum[:3])
		}
		lines.WriteString("\n")
	}
	if *update {
		current(t, file, fieldList+"\n"+lines.String())
	} else if diff := cmp.Diff(strings.Split(recorded, " "), strings.Split(lines.String(), " ")); diff != "" {
		t.Errorf("released JSON fields changed. If the cost model changed on purpose, go test ./cmd/internal/cli/plan -run TestReleasedPlanJSON -update records it\n%s", diff)
	}
}

// releasedPart returns a JSON value without the fields whose paths are not listed. Numbers are rounded to six digits,
// because processors differ in the last bits.
func releasedPart(value any, path string, released []string) any {
	switch v := value.(type) {
	case map[string]any:
		out := map[string]any{}
		for key, field := range v {
			if slices.Contains(released, path+"."+key) {
				out[key] = releasedPart(field, path+"."+key, released)
			}
		}
		return out
	case []any:
		out := make([]any, len(v))
		for i := range v {
			out[i] = releasedPart(v[i], path, released)
		}
		return out
	case float64:
		return fmt.Sprintf("%.6g", v)
	}
	return value
}
