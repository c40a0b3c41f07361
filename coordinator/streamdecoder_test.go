// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/taehv"
)

func TestADecodersNameMustMatchItsLatentSpace(t *testing.T) {
	values, err := arch.HyperParameters(taehv.ForChannels(16))
	if err != nil || values[denormaliseKey] != "false" {
		t.Fatalf("hyper-parameters %v, %v", values, err)
	}
	for path, want := range map[string]string{"/taehv/taew2_1_fp32.safetensors": "false", `D:\LightTAEW2_1.safetensors`: "true"} {
		for _, value := range []string{"false", "true"} {
			values[denormaliseKey] = value
			if isWAN, err := checkDecoderNames([]string{path}, values); isWAN != (value == want) || isWAN != (err == nil) {
				t.Errorf("%s with denormalise %s: %v, %v", path, value, isWAN, err)
			}
		}
	}
}
