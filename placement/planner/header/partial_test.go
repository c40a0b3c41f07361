// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package header

import (
	"bytes"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/checkpoint"
)

const golden = "../../../model/arch/testdata/golden/"

// drop serves the ranges that FromPartial asks for, from a file whose bytes beyond data are zeros. It returns the
// number of bytes served.
func drop(t *testing.T, name string, data []byte, size int64) (m *Model, served int64, err error) {
	t.Helper()
	p := Partial{Name: name, Size: size}
	for range 8 {
		m, needed, err := FromPartial(p, nil)
		if len(needed) == 0 {
			return m, served, err
		}
		for _, r := range needed {
			part := make([]byte, r.Bytes)
			copy(part, data[min(r.Offset, int64(len(data))):])
			p.Parts, served = append(p.Parts, Part{r.Offset, part}), served+r.Bytes
		}
	}
	t.Fatalf("%s takes too many round trips", name)
	return nil, 0, nil
}

func TestPartialEqualsWholeFile(t *testing.T) {
	for _, path := range []string{"flux/dev/model.safetensors", "gguf/flux-k/model.gguf", "quantised/flux-fp8-mixed/model.safetensors", "quantised/flux-int8-convrot/model.safetensors"} {
		data, err := os.ReadFile(golden + path)
		if err != nil {
			t.Fatal(err)
		}
		f, err := checkpoint.Open(golden + path)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		want, err := FromFile(f, nil)
		if err != nil {
			t.Fatal(err)
		}
		got, served, err := drop(t, filepath.Base(path), data, int64(len(data)))
		if err != nil || !maps.Equal(got.Stored, want.Stored) || !maps.Equal(got.Products, want.Products) {
			t.Errorf("%s: the model differs, or %v", path, err)
		}
		t.Log(path, served, len(data))
		if served > 2*firstBytes {
			t.Errorf("%s: %d of %d bytes were read", path, served, len(data))
		}
	}
}

func TestPartialRefusesOtherFiles(t *testing.T) {
	read := func(path string) []byte {
		data, err := os.ReadFile(golden + path)
		if err != nil {
			t.Fatal(err)
		}
		return data
	}
	model, tensors := read("flux/dev/model.safetensors"), read("tables/randn.safetensors")
	for name, c := range map[string]struct {
		data []byte
		size int
	}{
		"empty.safetensors":   {nil, 0},
		"photo.png":           {[]byte("\x89PNG\r\n\x1a\n"), 1 << 30},
		"page.gguf":           {bytes.Repeat([]byte("<html>"), 99), 594},
		"huge.safetensors":    {[]byte("\x00\x00\x00\x02\x00\x00\x00\x00{"), 1 << 30},
		"cut.safetensors":     {model, len(model) / 2},
		"tensors.safetensors": {tensors, len(tensors)},
	} {
		_, _, err := drop(t, name, c.data, int64(c.size))
		t.Log(err)
		if err == nil || !strings.Contains(err.Error(), name) || strings.Contains(err.Error(), errNotAvailable.Error()) {
			t.Errorf("%s: got %v, want an error that names the file", name, err)
		}
	}
}
