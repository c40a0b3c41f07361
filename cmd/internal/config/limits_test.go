// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestCostlyFilesAreRefusedWithTheirLimit(t *testing.T) {
	numbered := func(format string, n int) string {
		var b strings.Builder
		for i := range n {
			fmt.Fprintf(&b, format, i, i+1)
		}
		return b.String()
	}
	const long, keys, values = "limit of 200 bytes", "limit of 500 keys", "limit of 10000 values"
	for name, c := range map[string]struct{ text, want string }{
		"dotted.toml":    {"a" + strings.Repeat(".a", 2000) + " = 1", long},
		"table.toml":     {"[" + strings.Repeat("a", 150) + "]\n" + strings.Repeat("b", 150) + " = 1", long},
		"inline.toml":    {strings.Repeat("a = {", 200) + strings.Repeat("}", 200), long},
		"wide.toml":      {numbered("k%d = %d\n", 501), keys},
		"list.toml":      {"a = [" + strings.Repeat("1,", 10_001) + "]", values},
		"deep.json":      {strings.Repeat(`{"a":`, 200) + "1" + strings.Repeat("}", 200), long},
		"long.json":      {`{"` + strings.Repeat("a", 2000) + `":1}`, long},
		"wide.json":      {"{" + numbered(`"k%d":%d,`, 501) + "}", keys},
		"deep.yaml":      {strings.Repeat("{a: ", 200) + strings.Repeat("}", 200), long},
		"duplicate.yaml": {strings.Repeat("a:\n", 501), keys},
		"aliases.yaml":   {"a: &a0 [x]\n" + numbered("k%[2]d: &a%[2]d [*a%[1]d, *a%[1]d]\n", 20), values},
	} {
		file := filepath.Join(t.TempDir(), name)
		if err := os.WriteFile(file, []byte(c.text), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := Load(nil, file); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %.200v, want %q", name, err, c.want)
		}
	}
}

func TestLimitsAdmitEverySetting(t *testing.T) {
	if n := len(Keys()); 2*n > maxKeys {
		t.Errorf("there are %d settings, so a file with all of them and their sections needs a higher limit than %d", n, maxKeys)
	}
}
