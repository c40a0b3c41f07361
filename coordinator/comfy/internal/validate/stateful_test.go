// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package validate

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
)

func TestOnlyNewModelStateIsAccepted(t *testing.T) {
	classes := testClasses()
	classes["OpenModelState"] = json.RawMessage(`{"input":{"required":{"mode":["COMBO",{"options":["load state","create state"]}]}},"output":["MODEL_STATE"],"name":"x"}`)
	const prompt = `{"1":{"class_type":"OpenModelState","inputs":{"mode":%q}},"2":{"class_type":"Sink","inputs":{"any":["1",0]}}}`
	for mode, wantRefusal := range map[string]bool{"load state": true, "create state": false} {
		_, refusal, err := testValidation(classes).Check(mustCompact(t, fmt.Appendf(nil, prompt, mode)), func(string) bool { return true })
		if err != nil || (refusal != nil) != wantRefusal {
			t.Fatalf("%s: refusal %v, error %v", mode, refusal, err)
		}
		if wantRefusal && !strings.Contains(refusal.Details, "node 1 (OpenModelState) would load another state") {
			t.Errorf("%s: the refusal is %q", mode, refusal.Details)
		}
	}
}
