// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
)

// lasting has the lines that stay on a screen.
type lasting struct {
	terminal bool
	lines    []string
}

func (*lasting) Step(string, int64, int64, string) {}

func (s *lasting) Instead(string) bool { return s.terminal }

func (s *lasting) Line(format string, args ...any) {
	s.lines = append(s.lines, fmt.Sprintf(format, args...))
}

// Each loss leaves one line, on a terminal too, however many pictures tell of it.
func TestLookoutSaysItOnce(t *testing.T) {
	for _, terminal := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			screen := &lasting{terminal: terminal}
			l := newDelayMonitor(screen, 9)
			for step, why := range []string{
				"node n1 lost, loading 1.2 GB on b, about 9 s", "node n1 lost, loading 300 MB on b, about 2 s",
				"node n2 lost; the others compute its tokens too (it is frozen)", "node n2 takes no part; the others compute its tokens too (see status)",
				"node n3 lost; the others compute its tokens too",
			} {
				l.showReason(why)
				if step >= 3 {
					l.changed(fmt.Sprintf("changed at step %d (x/tokens2 → x, blocks 0-5)", step))
				}
				l.stepped(step+1, 9, time.Second)
			}
			<-time.After(2 * repeatNoticeAfter)
			l.showReason("node n3 lost; the others compute its tokens too")
			l.stepped(6, 9, time.Second)
			want := []string{
				"step 1 takes longer: node n1 lost, loading 1.2 GB on b, about 9 s",
				"step 3 takes longer: node n2 lost; the others compute its tokens too (it is frozen)",
				"numerics: changed at step 3 (x/tokens2 → x, blocks 0-5)",
				"step 5 takes longer: node n3 lost; the others compute its tokens too",
				"step 6 takes longer: node n3 lost; the others compute its tokens too",
			}
			if diff := cmp.Diff(want, screen.lines); diff != "" {
				t.Errorf("terminal %v (-want +got):\n%s", terminal, diff)
			}
		})
	}
}
