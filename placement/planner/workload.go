// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/families"
)

const (
	maxExtent = 1 << 20
	maxRefs   = 9 // each model has its own, lower limit
)

var errExtent = fmt.Errorf("use 1 to %d", maxExtent)

// familyWords caches [families.RequestParams], which builds the graph of every published model.
var familyWords = sync.OnceValue(families.RequestParams)

// ParseWorkload reads WxH[,frames=N][,tokens=N][,batch=N][,ref=WxH]…[,mask=1][,in_flight=N]
// into the words of a model's dimensions; inFlight is 0 where it is not given.
func ParseWorkload(text string) (words map[string]int64, inFlight uint32, err error) {
	bad := func(part string, cause error) error {
		if errors.Is(cause, errExtent) {
			return fmt.Errorf("workload %q: %w", text, cause)
		}
		if _, err := parseExtent(part); err == nil {
			return fmt.Errorf("workload %q: want WxH; did you mean %sx%s?", text, part, part)
		}
		if part != text {
			part = fmt.Sprintf("%s: %q", text, part)
		}
		return fmt.Errorf("workload %q; want WxH[,frames=N][,tokens=N][,batch=N][,ref=WxH]...[,mask=1][,in_flight=N], such as 1024x1024,tokens=512", part)
	}
	parts := strings.Split(text, ",")
	words = map[string]int64{}
	if words["width"], words["height"], err = parseSize(parts[0]); err != nil {
		return nil, 0, bad(parts[0], err)
	}
	seen := map[string]bool{}
	refs := 0
	for _, p := range parts[1:] {
		key, value, _ := strings.Cut(strings.TrimSpace(p), "=")
		if key == "ref" {
			w, h, err := parseSize(value)
			if err != nil {
				return nil, 0, bad(p, err)
			}
			if refs == maxRefs {
				return nil, 0, fmt.Errorf("workload %q has too many reference images; give ref at most %d times", text, maxRefs)
			}
			words[fmt.Sprintf("ref%d_width", refs)], words[fmt.Sprintf("ref%d_height", refs)] = w, h
			refs++
			continue
		}
		n, err := parseExtent(value)
		if value == "0" && (key == causal.Sink || key == causal.Window || key == causal.Caches) {
			err = nil
		}
		if err != nil || seen[key] {
			return nil, 0, bad(p, err)
		}
		seen[key] = true
		switch key {
		case "tokens", "text_tokens":
			words["text_tokens"] = n
		case "batch", "frames", "text_padding", "guiding_frame_index":
			words[key] = n
		case "mask", "attention_mask":
			words["attention_mask"] = n
		case "in_flight":
			inFlight = uint32(n)
		default: // of a family, such as sound_steps
			if !slices.Contains(familyWords(), key) {
				return nil, 0, bad(p, nil)
			}
			words[key] = n
		}
	}
	return words, inFlight, nil
}

// parseSize reads WxH, with any multiplication sign.
func parseSize(s string) (width, height int64, err error) {
	w, h, ok := strings.Cut(strings.NewReplacer("X", "x", "×", "x", "*", "x", " ", "").Replace(s), "x")
	if !ok {
		return 0, 0, fmt.Errorf("%q is not WxH", s)
	}
	if width, err = parseExtent(w); err != nil {
		return 0, 0, err
	}
	height, err = parseExtent(h)
	return width, height, err
}

func parseExtent(s string) (int64, error) {
	n, err := strconv.ParseInt(s, 10, 64)
	if errors.Is(err, strconv.ErrRange) || err == nil && (n < 1 || n > maxExtent) {
		err = fmt.Errorf("%s is out of range; %w", s, errExtent)
	}
	return n, err
}

// FormatWorkload writes a workload as ParseWorkload reads it.
func FormatWorkload(words map[string]int64) string {
	var b strings.Builder
	fmt.Fprintf(&b, "%dx%d", words["width"], words["height"])
	for _, k := range slices.Sorted(maps.Keys(words)) {
		var ref int
		var side string
		if n, _ := fmt.Sscanf(k, "ref%d_%s", &ref, &side); n == 2 {
			if side == "width" {
				fmt.Fprintf(&b, ",ref=%dx%d", words[k], words[fmt.Sprintf("ref%d_height", ref)])
			}
			continue
		}
		switch k {
		case "width", "height":
		case "attention_mask":
			fmt.Fprintf(&b, ",mask=%d", words[k])
		case "text_tokens":
			fmt.Fprintf(&b, ",tokens=%d", words[k])
		default:
			fmt.Fprintf(&b, ",%s=%d", k, words[k])
		}
	}
	return b.String()
}

// WithDefaults appends the default words that a workload does not state. It returns an invalid workload unchanged.
func WithDefaults(workload string, defaults map[string]int64) string {
	stated, _, err := ParseWorkload(workload)
	if err != nil {
		return workload
	}
	for _, word := range slices.Sorted(maps.Keys(defaults)) {
		if _, ok := stated[word]; !ok {
			workload += fmt.Sprintf(",%s=%d", strings.Replace(word, "text_tokens", "tokens", 1), defaults[word])
		}
	}
	return workload
}

// referenceWords returns the workload words for the size of reference image i.
func referenceWords(i int) (width, height string) {
	return fmt.Sprintf("ref%d_width", i), fmt.Sprintf("ref%d_height", i)
}
