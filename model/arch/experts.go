// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"path"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Experts describes a pair of models with one graph that sample together. The first runs the steps at high noise
// levels, and the second runs the others.
type Experts struct {
	Boundary float64   // the lowest noise level, on a scale from 1 to 0, at which the first model runs
	Words    [2]string // the words that identify them in file names: high and low
}

// ForFile returns the model that a file's name or folder stands for: 0, 1, or -1 if
// neither shows it.
func (e *Experts) ForFile(file string) int {
	for _, part := range slices.Backward(strings.FieldsFunc(file, func(r rune) bool { return r == '/' || r == '\\' })) {
		if m := e.find(part); m.certainty >= separateWord {
			return m.which
		}
	}
	return e.find(baseName(file)).which
}

// baseName returns the last part of a path with either kind of slash.
func baseName(file string) string { return file[strings.LastIndexAny(file, `/\`)+1:] }

// Other returns the name of the other model's file in lower case, assuming that
// the two differ in the word alone. It is "" for a name without the word.
func (e *Experts) Other(file string) string {
	m := e.find(file)
	if m.which < 0 {
		return ""
	}
	return strings.ToLower(file[:m.from] + e.Words[1-m.which] + file[m.to:])
}

// ForLoRA returns the model that a LoRA is for, by its name and those of all LoRAs
// given with it, or -1 for both. The word may describe the subject, as in low_poly.
// It therefore counts only if no other word follows, or if the LoRA for the other
// model is given too.
func (e *Experts) ForLoRA(lora string, all []string) int {
	which := e.ForFile(lora)
	other := e.Other(lora)
	if which < 0 || slices.ContainsFunc(all, func(name string) bool { return strings.ToLower(name) == other }) {
		return which
	}
	file := baseName(lora)
	file = strings.TrimSuffix(file, path.Ext(file))
	m := e.find(file)
	if next := firstWord(file[m.to:]); m.which == which && next != "" && !slices.Contains([]string{noise, "lora", "model"}, next) && !strings.ContainsFunc(next, unicode.IsDigit) {
		return -1
	}
	return which
}

// CutExpert splits a LoRA's reference into its name and a final "@high", "@low" or
// "@both", which assigns the LoRA to the models of a pair. suffix is in lower
// case, and "" if there is none.
func CutExpert(ref string) (name, suffix string) {
	if at := strings.LastIndexByte(ref, '@'); at > 0 {
		if suffix := strings.ToLower(ref[at:]); slices.Contains([]string{"@high", "@low", "@both"}, suffix) {
			return ref[:at], suffix
		}
	}
	return ref, ""
}

// noise is the word that follows high and low in the makers' names.
const noise = "noise"

// wordMatch is an occurrence of one of the two words at the bytes from to to of a
// name. which is -1 if there is none.
type wordMatch struct{ which, from, to, certainty int }

// How certain it is that an occurrence names a model of the pair.
const (
	insideWord   = 1 + iota // i2vHigh
	separateWord            // i2v_high
	beforeNoise             // high_noise, HighNoise
)

// find returns the most certain occurrence of the words in a name, and the first
// of several that are equally certain.
func (e *Experts) find(name string) wordMatch {
	best := wordMatch{which: -1}
	for at := range len(name) {
		for i, w := range e.Words {
			if end := at + len(w); end <= len(name) && strings.EqualFold(name[at:end], w) {
				if c := certainty(name[:at], name[at:end], name[end:]); c > best.certainty {
					best = wordMatch{i, at, end, c}
				}
			}
		}
	}
	return best
}

// certainty rates a word by its neighbours. It is 0 for a part of another word, as
// in "flow" and "highway". Digits, a change of case and i2v or t2v delimit words.
func certainty(before, word, after string) int {
	left, _ := utf8.DecodeLastRuneInString(before)
	right, _ := utf8.DecodeRuneInString(after)
	capital, endsLower := unicode.IsUpper(rune(word[0])), unicode.IsLower(rune(word[len(word)-1]))
	begins := !unicode.IsLetter(left) || capital && (endsLower || unicode.IsLower(left)) || strings.HasSuffix(strings.ToLower(before), "2v")
	switch {
	case !begins:
		return 0
	case firstWord(after) == noise:
		return beforeNoise
	case isSeparator(left) && isSeparator(right):
		return separateWord
	case !unicode.IsLetter(right) || endsLower && unicode.IsUpper(right):
		return insideWord
	}
	return 0
}

func isSeparator(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsDigit(r) }

// firstWord returns the first word of a text in lower case. A word ends at a
// separator, or at a capital after a lower-case letter.
func firstWord(text string) string {
	text = strings.TrimLeftFunc(text, isSeparator)
	var previous rune
	for i, r := range text {
		if isSeparator(r) || unicode.IsUpper(r) && unicode.IsLower(previous) {
			return strings.ToLower(text[:i])
		}
		previous = r
	}
	return strings.ToLower(text)
}
