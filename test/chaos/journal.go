// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// journal has a line for each seed that was tried, so that a run goes on where the
// one before it stopped. What another build did does not count.
type journal struct {
	mu         sync.Mutex // serialises add; the other methods run before or after the trials
	dir, build string
	known      map[uint64]*record
	again      bool
	fresh      map[uint64]bool // done by this run
}

func openJournal(dir, binary string, again bool) (*journal, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	f, err := os.Open(binary)
	if err != nil {
		return nil, fmt.Errorf("distorch itself: %w; `make chaos` builds it", err)
	}
	defer f.Close()
	sum := sha256.New()
	if _, err := io.Copy(sum, f); err != nil {
		return nil, err
	}
	j := &journal{dir: dir, build: hex.EncodeToString(sum.Sum(nil)[:6]), known: map[uint64]*record{}, again: again, fresh: map[uint64]bool{}}
	text, err := os.ReadFile(j.file())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for line := range bytes.Lines(text) {
		r := new(record)
		if json.Unmarshal(line, r) == nil && r.Build == j.build { // the last line may be cut
			j.known[r.Seed] = r
		}
	}
	return j, nil
}

func (j *journal) file() string { return filepath.Join(j.dir, "seeds.jsonl") }

// folder is where the logs of a seed go.
func (j *journal) folder(seed uint64) string { return filepath.Join(j.dir, fmt.Sprint("seed-", seed)) }

// passed says whether a seed need not be tried.
func (j *journal) passed(seed uint64) bool {
	r := j.known[seed]
	return r != nil && len(r.Wrong) == 0 && (!j.again || j.fresh[seed])
}

func (j *journal) add(r *record) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	r.Build = j.build
	j.known[r.Seed], j.fresh[r.Seed] = r, true
	line, err := json.Marshal(r)
	if err != nil {
		return err
	}
	f, err := os.OpenFile(j.file(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	_, err = f.Write(append(line, '\n'))
	return errors.Join(err, f.Close())
}

// span reads seeds as 1-300 or 17.
func span(text string) (from, to uint64, err error) {
	a, b, isSpan := strings.Cut(text, "-")
	from, err = strconv.ParseUint(a, 10, 32)
	to = from
	if err == nil && isSpan {
		to, err = strconv.ParseUint(b, 10, 32)
	}
	if err != nil || from < 1 || to < from {
		return 0, 0, fmt.Errorf("seeds %q: want one from 1, as 17, or several, as 1-300", text)
	}
	return from, to, nil
}

func (r *record) String() string {
	verdict := fmt.Sprintf("longest step %.1f s, recovered after %.1f s", r.Longest, r.Back)
	if r.Repeats > 0 {
		verdict += fmt.Sprintf(", repeated %d times", r.Repeats)
	}
	if r.Phase != r.Aimed {
		verdict += "; it hit " + string(r.Phase)
	}
	var text strings.Builder
	fmt.Fprintf(&text, "seed %-4d %-68s %-11s %s", r.Seed, r.Trial, r.Node, verdict)
	for _, w := range r.Wrong {
		text.WriteString("\n    WRONG: " + w)
	}
	return text.String()
}

// summary is of all seeds of a span that this build has tried. It fails where
// something was wrong, and where a span that is long enough to have all phases did
// not hit one.
func (j *journal) summary(w io.Writer, from, to uint64) error {
	var wrong []string
	var first *record // of those
	hits := map[phase]int{}
	longest := map[string][]float64{}
	for seed := from; seed <= to; seed++ {
		r := j.known[seed]
		if r == nil {
			return fmt.Errorf("seed %d was not tried", seed)
		}
		if len(r.Wrong) > 0 {
			wrong, first = append(wrong, fmt.Sprint(seed)), cmp.Or(first, r)
		}
		hits[r.Phase]++
		longest[r.Fault] = append(longest[r.Fault], r.Longest)
	}
	fmt.Fprintf(w, "\n%d faults, %d with something wrong\n%-20s %6s\n", to-from+1, len(wrong), "PHASE", "FAULTS")
	var missed []string
	for _, p := range phases() {
		fmt.Fprintf(w, "%-20s %6d\n", p, hits[p])
		if hits[p] == 0 {
			missed = append(missed, string(p))
		}
	}
	fmt.Fprintf(w, "%-20s %6s  LONGEST STEP: MEDIAN, MOST\n", "FAULT", "FAULTS")
	for _, name := range slices.Sorted(maps.Keys(longest)) {
		all := longest[name]
		slices.Sort(all)
		fmt.Fprintf(w, "%-20s %6d  %.1f s, %.1f s\n", name, len(all), all[len(all)/2], all[len(all)-1])
	}
	var errs []error
	if len(wrong) > 0 { // last, for who has only the end of the output
		fmt.Fprintf(w, "\n%v\n    %s\n", first, strings.Join(first.Seen, "\n    "))
		errs = append(errs, fmt.Errorf("something was wrong in seeds %s; their logs are in %s", strings.Join(wrong, ", "), j.dir))
	}
	if len(missed) > 0 && to-from+1 >= uint64(5*len(phases())) {
		errs = append(errs, fmt.Errorf("no fault hit these phases: %s", strings.Join(missed, ", ")))
	}
	return errors.Join(errs...)
}
