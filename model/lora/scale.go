// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
)

// Scale is an alpha and its rank from a file's metadata. ComfyUI ignores it, so distorch does too, and reports the
// strength that has the same effect.
type Scale struct {
	Alpha, Rank float64
	// Root divides alpha by the square root of the rank (rsLoRA).
	Root bool
}

// Metadata keys for alpha. diffusers and SimpleTuner prefix them with the component's name and a dot. adapterKey
// holds a JSON object with the other keys.
const (
	adapterKey = "lora_adapter_metadata"
	alphaKey   = "lora_alpha"
	rankKey    = "r"
	rootKey    = "use_rslora"
)

// maxAdapter limits the size of the JSON under adapterKey, in bytes.
const maxAdapter = 1 << 20

// ReadScale returns the scale in a file's metadata, or the zero Scale.
func ReadScale(metadata map[string]string) Scale {
	if text := metadata[adapterKey]; text != "" && len(text) <= maxAdapter {
		var fields map[string]json.RawMessage
		if json.Unmarshal([]byte(text), &fields) == nil {
			all := map[string]string{}
			for k, v := range fields {
				all[k] = strings.Trim(string(v), `"`)
			}
			if s := scaleIn(all); s.valid() {
				return s
			}
		}
	}
	return scaleIn(metadata)
}

func scaleIn(metadata map[string]string) (s Scale) {
	for _, component := range []string{"transformer.", "", "unet."} {
		alpha, err1 := strconv.ParseFloat(metadata[component+alphaKey], 64)
		rank, err2 := strconv.ParseFloat(metadata[component+rankKey], 64)
		s = Scale{alpha, rank, strings.EqualFold(metadata[component+rootKey], "true")}
		if err1 == nil && err2 == nil && s.valid() {
			return s
		}
	}
	return Scale{}
}

func (s Scale) valid() bool {
	return s.Rank >= 1 && s.Rank <= maxRank && s.Alpha != 0 && !math.IsNaN(s.Alpha) && math.Abs(s.Alpha) <= 1e6
}

// Strength returns the strength that reproduces the scale.
func (s Scale) Strength() float64 {
	if s.Root {
		return s.Alpha / math.Sqrt(s.Rank)
	}
	return s.Alpha / s.Rank
}

// Metadata returns the scale as file metadata, the form that records store. It returns nil for an invalid scale.
func (s Scale) Metadata() map[string]string {
	if !s.valid() {
		return nil
	}
	return map[string]string{
		alphaKey: strconv.FormatFloat(s.Alpha, 'g', -1, 64), rankKey: strconv.FormatFloat(s.Rank, 'g', -1, 64), rootKey: strconv.FormatBool(s.Root),
	}
}

// noteScale adds a note that the metadata's alpha is not applied. It adds none if the scale is 1 or the tensors
// include an alpha.
func (f *File) noteScale(out *Patch) {
	s := f.MetadataScale
	has := func(c Change) bool { _, ok := c.Tensors[Alpha]; return ok }
	if !s.valid() || s.Strength() == 1 || out.Layers == 0 || slices.ContainsFunc(f.Changes, has) {
		return
	}
	out.Unused = append(out.Unused, Note{[]string{alphaKey}, fmt.Sprintf(
		"the metadata alone says alpha %g for rank %g; ComfyUI does not read it, and neither does distorch: strength %.4g gives the scale of the file's training", s.Alpha, s.Rank, s.Strength())})
}
