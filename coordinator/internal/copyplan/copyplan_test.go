// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package copyplan

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

// household returns models whose files only den has. attic is as fast.
func household(models ...Model) Input {
	in := Input{Files: map[string]File{}, Running: map[Transfer]bool{}, Delayed: map[Transfer]int{}, Held: map[Transfer]int64{}}
	for _, m := range models {
		m.Speed, m.Nodes = 10, append(m.Nodes, Node{"den", 10, true}, Node{"attic", 10, true})
		in.Models = append(in.Models, m)
		for _, id := range m.Files {
			in.Files[id] = File{[]string{"den"}, []string{"den"}}
		}
	}
	return in
}

// complete finishes all copies, and returns them round by round.
func complete(in Input) (rounds [][]Copy) {
	for run, _ := Decide(in); len(run) > 0; run, _ = Decide(in) {
		for _, c := range run {
			f := in.Files[c.File]
			in.Files[c.File] = File{append(f.Holders, c.Node), append(f.Sources, c.Node)}
		}
		rounds = append(rounds, run)
	}
	return rounds
}

func TestOrderOfCopies(t *testing.T) {
	for name, tc := range map[string]struct {
		change func(Input)
		want   string
	}{
		"the diffusion model is first":    {func(Input) {}, "high lora low vae encoder old"},
		"only it interrupts a copy":       {func(in Input) { in.Running[Transfer{"old", "attic"}] = true }, "high lora low old vae encoder"},
		"a failure blocks no other file":  {func(in Input) { in.Delayed[Transfer{"vae", "attic"}] = 4 }, "high lora low encoder old"},
		"a file without a source waits":   {func(in Input) { in.Files["vae"] = File{} }, "high lora low encoder old"},
		"a deleted copy stays deleted":    {func(in Input) { in.Held[Transfer{"vae", "attic"}] = 4 }, "high lora low encoder old"},
		"it returns with the next use":    {func(in Input) { in.Held[Transfer{"vae", "attic"}] = 3 }, "high lora low vae encoder old"},
		"a much slower node gets nothing": {func(in Input) { in.Models[2].Nodes[1].Speed = 0.5 }, "vae encoder old"},
		"an older agent gets nothing":     {func(in Input) { in.Models[2].Nodes[1].CanCopy = false }, "vae encoder old"},
	} {
		in := household(
			Model{Files: []string{"old"}, LastUsed: 1, IsDiffusion: true}, Model{Files: []string{"encoder"}, LastUsed: 2},
			Model{Files: []string{"high", "lora", "low"}, LastUsed: 3, IsDiffusion: true}, Model{Files: []string{"vae"}, LastUsed: 4},
		)
		tc.change(in)
		var files []string
		for _, c := range slices.Concat(complete(in)...) {
			files = append(files, c.File)
		}
		if got := strings.Join(files, " "); got != tc.want {
			t.Errorf("%s: got %s, want %s", name, got, tc.want)
		}
	}
}

func TestLargeClusterHasBoundedFanOut(t *testing.T) {
	for forwards, want := range map[int][]int{1: {1, 2}, 30: {1, 2, 4, MaxCopies, MaxCopies, 6}} {
		m := Model{Files: []string{"m"}, LastUsed: 1, Forwards: forwards}
		for i := range 500 {
			m.Nodes = append(m.Nodes, Node{fmt.Sprint("n", i), float64(i), true})
		}
		rounds := complete(household(m))
		var got []int
		for _, r := range rounds {
			got = append(got, len(r))
		}
		if !slices.Equal(got, want) || rounds[0][0].Node != "n499" {
			t.Errorf("%d forwards: rounds of %v copies, first to %s; want %v, first to the fastest", forwards, got, rounds[0][0].Node, want)
		}
	}
}
