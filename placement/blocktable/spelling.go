// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktable

import (
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
)

// LookupVariant finds a model by its name, a common spelling of it, or the name of one of its files, such as
// ltx-2.3-22b-distilled-fp8.safetensors. It also returns the storage dtype that the name states, or "". The error is an
// *[UnknownModelError].
func LookupVariant(name string) (Known, placement.DType, error) {
	words, stored := cutStored(splitName(name))
	var best Known
	longest := 0
	for _, k := range all() {
		for _, spelling := range append([]string{k.Name}, aliases()[k.Name]...) {
			letters := strings.Join(splitName(spelling), "")
			if len(letters) > longest && spells(words, letters, optionalWords(k.Name)) {
				best, longest = k, len(letters)
			}
		}
	}
	if longest == 0 {
		_, err := Lookup(name)
		return Known{}, "", err
	}
	return best, stored, nil
}

// ignored matches the parts of a file name that never change the block table: the extension, LTX-Video's version, a
// release date such as 2511, and the number of steps.
var ignored = regexp.MustCompile(`\.(safetensors|sft|gguf)$|[-_]v?0\.9(\.\d)?\b|[-_]2[5-9](0[1-9]|1[0-2])|[-_]\d+[-_]?steps?`)

// splitName returns the lower-case words of a name.
func splitName(name string) []string {
	low := strings.ReplaceAll(ignored.ReplaceAllString(strings.ToLower(name), ""), "a14b", "14b")
	return strings.FieldsFunc(low, func(r rune) bool { return strings.ContainsRune("-_. ", r) })
}

// cutStored removes the first name of a storage dtype from the words, and returns that dtype or "".
func cutStored(words []string) ([]string, placement.DType) {
	const maxWords = 3 // as in q4_k_m
	for i := range words {
		for n := min(maxWords, len(words)-i); n > 0; n-- {
			name := strings.Join(words[i:i+n], "_")
			if len(name) == len("q4_k_m") && name[0] == 'q' && strings.Contains("sml", name[5:]) { // GGUF's small, medium and large mixes
				name = name[:len("q4_k")]
			}
			if name == "fp16" || name == "fp32" {
				name = "f" + name[2:]
			}
			if stored, ok := ParseStored(name); ok {
				return slices.Delete(words, i, i+n), stored
			}
		}
	}
	return words, ""
}

// spells reports whether the words, joined in order, give the letters. Optional words may be skipped.
func spells(words []string, letters string, optional []string) bool {
	for _, w := range words {
		rest, ok := strings.CutPrefix(letters, w)
		if !ok && !slices.Contains(optional, w) {
			return false
		}
		letters = rest
	}
	return letters == ""
}

// aliases returns other spellings by model name.
func aliases() map[string][]string {
	return map[string][]string{
		"flux1-dev":          {"flux-dev", "flux-kontext", "flux1-kontext", "flux-krea", "flux1-krea"},
		"flux1-schnell":      {"flux-schnell"},
		"chroma":             {"chroma1"},
		"lumina2":            {"lumina-image-2.0"},
		"mochi":              {"mochi-1"},
		"ltx-2":              {"ltx-2.0"},
		"ltxv-2b":            {"ltx-video-2b"},
		"ltxv-13b":           {"ltx-video-13b"},
		"hunyuan-video":      {"hunyuan-video-v2-replace-image-to-video"},
		"hunyuan-video-i2v":  {"hunyuan-video-image-to-video"},
		"wan2.1-causal-1.3b": {"causal-forcing", "self-forcing"},
	}
}

// optionalWords returns the words that name a variant of a model with the same block table.
func optionalWords(model string) []string {
	words := []string{"scaled", "kj", "model", "t2v", "480p", "720p", "distill", "distilled", "lightning", "lightx2v"}
	for prefix, own := range map[string][]string{
		"flux1":         {"krea", "kontext", "fill"},
		"flux2":         {"base"},
		"chroma":        {"hd", "base"},
		"qwen-image":    {"edit"},
		"z-image":       {"base"},
		"wan2.2":        {"ti2v", "high", "low", "noise", "highnoise", "lownoise"},
		"ltx-2":         {"19b", "22b", "dev"},
		"ltxv":          {"dev"},
		"mochi":         {"preview"},
		"wan2.1-causal": {"framewise", "dmd"},
	} {
		if strings.HasPrefix(model, prefix) {
			words = append(words, own...)
		}
	}
	return words
}
