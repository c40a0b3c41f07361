// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/viper"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// MissingUnit describes a duration, a size or a rate that was given as a bare number. It counts as
// nanoseconds or bytes, because users' settings files contain such values.
type MissingUnit struct {
	Key      string // such as stop_within, or agent.devices[cuda:0].memory
	Origin   Origin
	Used     string // the value in effect, such as 600ns
	Spelling string // the value that was probably meant, such as 600s
}

// MissingUnits returns the values that lack a unit, in the order of the fields of Config. 0 needs none.
func (c *Config) MissingUnits() []MissingUnit { return c.missingUnits }

// minExactNumber is the least bare number that may be meant as it is read: 1 MB, or 1 ms.
const minExactNumber = 1_000_000

// findMissingUnits compares the decoded values with those of v. Scripts compute exact byte counts for
// flags and variables, so only small numbers are reported there.
func (c *Config) findMissingUnits(v *viper.Viper) (all []MissingUnit) {
	add := func(key string, origin Origin, written any, field reflect.Value) {
		number, isBare := parseBareNumber(written)
		if !isBare || origin.Source != "file" && number >= minExactNumber {
			return
		}
		if used, spelling := spellUnit(number, field.Interface()); used != "" {
			all = append(all, MissingUnit{key, origin, used, spelling})
		}
	}
	sizeTexts := []*string{&c.Agent.Donate, &c.Agent.Torch.PinnedMemory} // They also take the word none.
	walk(reflect.ValueOf(c).Elem(), "", func(key string, field reflect.Value) {
		text, isText := reflect.TypeAssert[*string](field.Addr())
		if origin := c.origins[key]; origin.Source != "default" && (!isText || slices.Contains(sizeTexts, text)) {
			add(key, origin, v.Get(key), field)
		}
	})
	for i, written := range listDeviceEntries(v.Get("agent.devices"), len(c.Agent.Devices)) {
		d := c.Agent.Devices[i]
		walk(reflect.ValueOf(d), "", func(key string, field reflect.Value) {
			add(fmt.Sprintf("agent.devices[%s].%s", d.Name, key), c.origins["agent.devices"], written[key], field)
		})
	}
	return all
}

// parseBareNumber returns a written value if it is a number other than 0.
func parseBareNumber(written any) (number float64, isBare bool) {
	text, err := plaintext.Number(strings.TrimSpace(fmt.Sprint(written)), false)
	if err == nil {
		number, err = strconv.ParseFloat(text, 64)
	}
	return number, err == nil && number != 0
}

// spellUnit returns a decoded value with its unit, and the probable meaning of the number that it was
// decoded from. It returns "" if the value's type has no unit. A string is read as a size.
func spellUnit(number float64, decoded any) (used, spelling string) {
	if text, isText := decoded.(string); isText {
		size, err := ParseBytes(text)
		if err != nil {
			return "", "" // Validate reports it.
		}
		decoded = size
	}
	size := "GB"
	if number >= 1000 {
		size = "MB"
	}
	var unit string
	switch decoded.(type) {
	case time.Duration:
		unit = "s"
	case Bytes:
		unit = size
	case Rate:
		unit = size + "/s"
	default:
		return "", ""
	}
	if used = fmt.Sprint(decoded); number >= minExactNumber {
		return used, used
	}
	return used, strconv.FormatFloat(max(number, -number), 'f', -1, 64) + unit
}

// listDeviceEntries returns the written values of at most count entries of agent.devices, by field. An
// entry is a table or a line of key=value pairs.
func listDeviceEntries(written any, count int) (entries []map[string]any) {
	if text, isText := written.(string); isText {
		written, _ = listHook(reflect.TypeOf(text), reflect.TypeFor[[]string](), text) //nolint:errcheck // It has been decoded before.
	}
	list := reflect.ValueOf(written)
	if list.Kind() != reflect.Slice {
		return nil
	}
	for i := range min(list.Len(), count) {
		fields := map[string]any{}
		switch entry := list.Index(i).Interface().(type) {
		case map[string]any:
			for key, value := range entry {
				fields[strings.ToLower(key)] = value
			}
		case string:
			for pair := range strings.FieldsSeq(entry) {
				key, value, _ := strings.Cut(pair, "=")
				fields[key] = value
			}
		}
		entries = append(entries, fields)
	}
	return entries
}

// explainMissingUnit adds the cause to the error about a key's value, if that value lacks a unit.
func (c *Config) explainMissingUnit(key string, err error) error {
	for _, m := range c.missingUnits {
		if m.Key == key && m.Spelling != m.Used && !errors.Is(err, errAddUnit) {
			return fmt.Errorf("%w; add a unit, such as %s", err, m.Spelling)
		}
	}
	return err
}

// durationHook parses a duration. A bare number is refused with the fix.
func durationHook(from, to reflect.Type, value any) (any, error) {
	if from.Kind() != reflect.String || to != reflect.TypeFor[time.Duration]() {
		return value, nil
	}
	text := reflect.ValueOf(value).String()
	d, err := time.ParseDuration(text)
	if err == nil {
		return d, nil
	}
	if _, isBare := parseBareNumber(text); isBare {
		return nil, fmt.Errorf("%q: add a unit, such as %ss", text, text)
	}
	return nil, fmt.Errorf("%q: want a duration, such as 250ms, 20s or 10m", text)
}
