// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"io/fs"
	"path"
	"regexp"
	"strings"
	"testing"
)

// TestLongTestsExist checks the lists of tests that the short suites and the race detector omit. A
// renamed test would otherwise return to those suites unnoticed.
func TestLongTestsExist(t *testing.T) {
	tests := map[string]string{} // source text by folder
	var lists []string
	sources(t, func(name string, _ fs.FileInfo) {
		if strings.HasSuffix(name, "_test.go") {
			tests[path.Dir(name)] += contents(t, name)
		} else if base := path.Base(name); base == "long_tests.txt" || base == "long_repeat_tests.txt" || base == "no_race_tests.txt" {
			lists = append(lists, name)
		}
	})
	if len(lists) == 0 {
		t.Fatal("found no long_tests.txt")
	}
	function := regexp.MustCompile(`(?m)^(Test|Fuzz)\w*`)
	for _, list := range lists {
		for _, name := range function.FindAllString(contents(t, list), -1) {
			if !strings.Contains(tests[path.Dir(list)], "\nfunc "+name+"(") {
				t.Errorf("%s lists %s, which that package does not have: correct or delete the line", list, name)
			}
		}
	}
}
