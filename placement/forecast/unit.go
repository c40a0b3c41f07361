// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package forecast

import (
	"regexp"
	"slices"
	"strings"
	"unicode"
)

// unit converts a written number to GB or seconds.
type unit struct {
	scale   float64
	inverse bool // it counts iterations per second
}

func (u unit) of(v float64) float64 {
	if u.inverse {
		return u.scale / v
	}
	return u.scale * v
}

var plain = unit{scale: 1}

// sizes returns the units of offloads, in lower case. times does so for iterations.
func sizes() map[string]unit {
	return map[string]unit{"gb": plain, "mb": {scale: 1e-3}, "gib": {scale: 1.073741824}, "mib": {scale: 1.048576e-3}}
}

func times() map[string]unit {
	out := map[string]unit{"it/s": {1, true}, "its/s": {1, true}}
	for _, end := range []string{"", "/it", "/iter", "/iteration", " per iteration"} {
		for _, s := range []string{"s", "sec", "secs", "second", "seconds"} {
			out[s+end] = plain
		}
		out["ms"+end] = unit{scale: 1e-3}
	}
	return out
}

// words returns the runs of letters in a name, in lower case.
func words(name string) []string {
	return strings.FieldsFunc(strings.ToLower(name), func(c rune) bool { return !unicode.IsLetter(c) })
}

// offloadUnit reports whether a name belongs to the offload column, and returns its unit, which defaults to GB. It
// accepts spellings such as "Offload (GB)", "VRAM offloaded" and ComfyUI-MultiGPU's "virtual_vram_gb".
func offloadUnit(name string) (u unit, ok bool) {
	if len(name) > maxNameBytes {
		return plain, false
	}
	u = plain
	for _, word := range words(name) {
		if rest, found := strings.CutPrefix(word, "offload"); found && rest != "" && rest != "ed" {
			word, ok = rest, true // offloadGB
		}
		if given, known := sizes()[word]; known {
			u = given
			continue
		}
		switch word {
		case "offload", "offloaded", "virtual":
			ok = true
		case "in", "of", "vram", "ram", "weights", "model":
		default:
			return plain, false
		}
	}
	return u, ok
}

// foreign reports whether a column is not a link. It may be a count ("steps"), another measurement ("VRAM used"),
// or have a unit that is not a time ("peak (GB)").
func foreign(name string) bool {
	all := words(name)
	if len(all) == 0 {
		return false
	}
	if _, size := sizes()[all[len(all)-1]]; size || strings.ContainsAny(name, "%°") {
		return true
	}
	counts := []string{"batch", "frames", "height", "id", "index", "iterations", "no", "nr", "resolution", "run", "runs", "seed", "size", "step", "steps", "tokens", "width"}
	measures := []string{"percent", "power", "slowdown", "speedup", "temp", "temperature", "usage", "used", "vram", "watts"}
	return slices.ContainsFunc(all, func(w string) bool { return slices.Contains(measures, w) }) ||
		!slices.ContainsFunc(all, func(w string) bool { return !slices.Contains(counts, w) })
}

var bracketed = regexp.MustCompile(`^(.*\S)\s*(?:\(([^()]+)\)|\[([^\[\]]+)\])$`)

// linkUnit removes a unit in brackets from a link's name, and returns both.
func linkUnit(name string) (string, unit) {
	if m := bracketed.FindStringSubmatch(name); m != nil {
		if u, known := times()[strings.ToLower(m[2]+m[3])]; known {
			return m[1], u
		}
	}
	return name, plain
}

var measured = regexp.MustCompile(`^(.*[\d.,])\s*(\pL[\pL/ ]*)$`)

// scattered matches a mean with its deviation, such as 1.29 ± 0.02 s.
var scattered = regexp.MustCompile(`^([\d.,]+)\s*(?:±|\+/-)\s*[\d.,]+`)

// amount splits a cell into its number and unit. known is set if it has one of units.
func amount(text string, units map[string]unit) (number string, u unit, known bool) {
	text = scattered.ReplaceAllString(text, "$1")
	if m := measured.FindStringSubmatch(text); m != nil {
		if u, known = units[strings.ToLower(m[2])]; known {
			return m[1], u, true
		}
	}
	return text, plain, false
}

// unmeasured reports whether a cell marks a missing value.
func unmeasured(text string) bool {
	switch strings.ToLower(text) {
	case "", "-", "--", "–", "—", "?", "x", "n/a", "n.a.", "na", "#n/a", "nan", "null", "none", "oom", "not measured":
		return true
	}
	return false
}
