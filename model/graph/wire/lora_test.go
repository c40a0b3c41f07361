// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wire_test

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// A LoRA's record preserves all information of its header, including an alpha that only the metadata has.
func TestLoRARecord(t *testing.T) {
	var data []safetensors.Data
	for name, shape := range map[string]tensor.Shape{"img_in.lora_up.weight": {4, 2}, "img_in.lora_down.weight": {2, 4}} {
		data = append(data, safetensors.Data{Entry: safetensors.Entry{Name: name, DType: tensor.F32, Shape: shape}, Bytes: make([]byte, 32)})
	}
	var b bytes.Buffer
	if err := safetensors.Encode(&b, data, map[string]string{"transformer.lora_alpha": "16", "transformer.r": "2"}); err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "lora.safetensors")
	if err := os.WriteFile(path, b.Bytes(), 0o600); err != nil {
		t.Fatal(err)
	}
	f, err := checkpoint.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	r, err := wire.LoRARecord("id", "lora.safetensors", f)
	if err != nil {
		t.Fatal(err)
	}
	got, err := wire.LoRAFile(r)
	if err != nil {
		t.Fatal(err)
	}
	want, err := lora.Read(wire.LoRATensors(f), f.Metadata())
	if err != nil {
		t.Fatal(err)
	}
	if got.MetadataScale.Strength() != 8 || !cmp.Equal(got.MetadataScale, want.MetadataScale) || len(got.Changes) != len(want.Changes) {
		t.Errorf("the record says %+v, the file %+v", got, want)
	}
}
