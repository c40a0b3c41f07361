// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package python

import (
	"runtime"
	"strings"
	"testing"
)

func TestDeepValuesCostLinearly(t *testing.T) {
	const depth = 1000
	text := strings.Repeat(`{"a":[`, depth) + `"` + strings.Repeat("x", 100_000) + `"` + strings.Repeat("]}", depth)
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	value, err := Parse([]byte(text))
	if err != nil {
		t.Fatal(err)
	}
	encoded, shown := Encode(value), Repr(value)
	runtime.ReadMemStats(&after)
	if string(encoded) != text || shown != strings.NewReplacer(`"`, "'", ":", ": ").Replace(text) {
		t.Errorf("the value has changed: %.40s and %.40s", encoded, shown)
	}
	if allocated := after.TotalAlloc - before.TotalAlloc; allocated > 100*uint64(len(text)) {
		t.Errorf("%d bytes were allocated for a text of %d", allocated, len(text))
	}
}

func TestTooManyValuesAreRefused(t *testing.T) {
	if _, err := Parse([]byte("[" + strings.Repeat("null,", maxValues-2) + "null]")); err != nil {
		t.Errorf("at the limit: %v", err)
	}
	if _, err := Parse([]byte("[" + strings.Repeat("null,", maxValues-1) + "null]")); err == nil || !strings.Contains(err.Error(), "1000000 values") {
		t.Errorf("above the limit: %v", err)
	}
}
