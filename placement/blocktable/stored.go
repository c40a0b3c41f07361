// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktable

import (
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

// StoredDTypes returns the storage dtypes for which block tables can be built.
func StoredDTypes() []placement.DType {
	return slices.Concat(
		[]placement.DType{"bf16", "f16", "f32", "f8_e4m3", "f8_e5m2", "q8_0", "q6_k", "q5_k", "q5_0", "q4_k", "q4_0", "q3_k", "q2_k"},
		quantised(),
	)
}

// quantised returns the dtypes of ComfyUI's quantised files. These files store their modulations in two bytes.
func quantised() []placement.DType {
	return []placement.DType{"i8_h256", "i8_b64", "i6s_h256", "i4s_h256", "i4_h256", "f8_mx32", "f4_nv64"}
}

// published maps the common names of quantised formats to their dtypes.
func published() map[string]placement.DType {
	return map[string]placement.DType{
		"fp8": "f8_e4m3", "fp8_scaled": "f8_e4m3", "fp8mixed": "f8_e4m3", "fp8_e4m3fn": "f8_e4m3", "fp8_e5m2": "f8_e5m2", "int8": "i8_b64", "int8_convrot": "i8_h256",
		"w6a8": "i6s_h256", "w4a8": "i4s_h256", "w4a4": "i4_h256", "mxfp8": "f8_mx32", "nvfp4": "f4_nv64",
	}
}

// StoredNames returns the sorted names that ParseStored accepts.
func StoredNames() []string {
	names := slices.Collect(maps.Keys(published()))
	for _, d := range StoredDTypes() {
		if !slices.Contains(quantised(), d) { // these are listed under their common names
			names = append(names, string(d))
		}
	}
	slices.Sort(names)
	return names
}

// ParseStored returns the storage dtype with this name, ignoring case.
func ParseStored(name string) (placement.DType, bool) {
	low := strings.ToLower(name)
	if d, ok := published()[low]; ok {
		return d, true
	}
	return placement.DType(low), slices.Contains(StoredDTypes(), placement.DType(low))
}

// dottedVersion matches a name that begins with a two-digit version, such as wan22 or "wan 2.2".
var dottedVersion = regexp.MustCompile(`^([a-z]+)[-_ ]?(\d)\.?(\d)\b`)

// Family returns the models whose names begin with a prefix such as wan2.2, flux or ltx. It returns nil if the
// prefix names a model by itself. The prefix must not end inside a number, or inside a word before its third
// letter.
func Family(name string) (out []Known) {
	low := strings.Trim(strings.ReplaceAll(strings.ToLower(name), "flux.", "flux"), "-._ ")
	if _, _, err := LookupVariant(name); err == nil || low == "" {
		return nil
	}
	dotted := dottedVersion.ReplaceAllString(low, "$1$2.$3")
	for _, k := range all() {
		rest, ok := strings.CutPrefix(k.Name, low)
		if !ok {
			rest, ok = strings.CutPrefix(k.Name, dotted)
		}
		digit := func(c byte) bool { return '0' <= c && c <= '9' }
		letter := func(c byte) bool { return 'a' <= c && c <= 'z' }
		if ok && rest != "" && !(digit(rest[0]) && digit(low[len(low)-1])) && !(letter(rest[0]) && len(low) < 3) {
			out = append(out, k)
		}
	}
	return out
}

// stored returns the size of params parameters in a file, or false for an unknown dtype. The small ones keep a
// higher precision: two bytes with float8, and four with GGUF types. With ComfyUI's quantised types, both they and
// the modulations have two bytes.
func stored(t placement.DType, params, small, modulation int64) (placement.Bytes, bool) {
	switch t {
	case "bf16", "f16":
		return placement.Bytes(2 * params), true
	case "f32":
		return placement.Bytes(4 * params), true
	case "f8_e4m3", "f8_e5m2":
		return placement.Bytes(params + small), true
	}
	d, err := tensor.ParseDType(strings.ToUpper(string(t)))
	if err != nil || !slices.Contains(StoredDTypes(), t) {
		return 0, false
	}
	elements, bytes := d.Block()
	in := func(n int64) int64 { return n * int64(bytes) / int64(elements) }
	if slices.Contains(quantised(), t) {
		return placement.Bytes(in(params-small-modulation) + 2*(small+modulation)), true
	}
	return placement.Bytes(in(params-small) + 4*small), true
}
