// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package specs

import (
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestOneDevicesBitsRuleOut(t *testing.T) {
	for says, spec := range map[string]*pb.DeploymentSpec{
		"split sums changes the output": {Split: "sums"},
		"kv int8 changes the output":    {Kv: "int8"},
	} {
		if err := CheckModes(spec); err != nil {
			t.Errorf("%v: %v", spec, err)
		}
		spec.Numerics = "one"
		if err := CheckModes(spec); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%v: %v, want %q", spec, err, says)
		}
	}
}
