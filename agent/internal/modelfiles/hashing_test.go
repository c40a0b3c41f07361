// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// writeSparseModel writes a file with one tensor of zeros.
func writeSparseModel(t *testing.T, dir, name string, size int) {
	t.Helper()
	header := fmt.Sprintf(`{"%s.weight":{"dtype":"F32","shape":[%d],"data_offsets":[0,%d]}}`, name, size/4, size)
	path, start := filepath.Join(dir, name+".safetensors"), append(binary.LittleEndian.AppendUint64(nil, uint64(len(header))), header...)
	if err := errors.Join(os.MkdirAll(dir, 0o700), os.WriteFile(path, start, 0o600), os.Truncate(path, int64(len(start)+size))); err != nil {
		t.Fatal(err)
	}
}

func TestFilesInUseAreHashedWhileStagesCompute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		for i, name := range []string{"a", "b", "c", "d"} {
			writeSparseModel(t, dir, name, (16+i)<<20)
		}
		m, err := New(t.Context(), Config{
			Folders: catalog.Folders{Dirs: []string{dir}}, Log: slog.New(slog.DiscardHandler),
			Working: func() (bool, <-chan struct{}) { return true, nil },
		})
		if err != nil {
			t.Fatal(err)
		}
		files := m.Listing().Entries
		m.hashes.update(m.Listing())
		go m.HashFiles(t.Context())
		expect := func(want ...bool) {
			t.Helper()
			synctest.Wait()
			var got []bool
			for _, e := range files {
				got = append(got, m.hashes.version(e.Path).Sums != "")
			}
			if !slices.Equal(got, want) {
				t.Fatalf("hashed: %v, want %v", got, want)
			}
		}
		time.Sleep(2500 * time.Millisecond) // a is in progress
		expect(false, false, false, false)
		resume := m.PauseHashing()
		m.SetPlans(map[string]*pb.Plan{"m": {Model: files[3].Record.Id, Loras: []*pb.LoRA{{Id: files[2].Record.Id}}}})
		expect(false, false, false, false)
		ended := m.Transferring()
		if resume(); ended == nil {
			t.Fatal("the hashing of a file in use does not postpone calibrations")
		}
		<-ended
		expect(false, false, true, true)
		m.SetPlans(map[string]*pb.Plan{"vae": {Recorded: &pb.RecordedModel{Part: "vae", Files: []*pb.RecordedFile{{Id: files[0].Record.Id}}}}})
		expect(true, false, true, true)
		time.Sleep(time.Minute)
		expect(true, true, true, true)
	})
}

func TestIdleHashingLeavesHalfOfTheCPUs(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(0))
	for cpus, want := range map[int]int{1: 1, 2: 1, 4: 2, 8: 3} {
		runtime.GOMAXPROCS(cpus)
		synctest.Test(t, func(t *testing.T) {
			dir := t.TempDir()
			writeSparseModel(t, dir, "unused", 16<<20)
			m, err := New(t.Context(), Config{Folders: catalog.Folders{Dirs: []string{dir}}, Log: slog.New(slog.DiscardHandler)})
			if err != nil {
				t.Fatal(err)
			}
			m.hashes.update(m.Listing())
			m.PauseHashing() // All threads wait for their first piece.
			go m.HashFiles(t.Context())
			synctest.Wait()
			stacks := make([]byte, 1<<20)
			if got := strings.Count(string(stacks[:runtime.Stack(stacks, true)]), "content.(*queue).read("); got != want {
				t.Errorf("%d threads hash on %d CPUs, want %d", got, cpus, want)
			}
		})
	}
}

func TestNewSparseFileIsCompleteOnlyInTheCache(t *testing.T) {
	models, cache := t.TempDir(), t.TempDir()
	writeSparseModel(t, models, "download", 64<<20)
	writeSparseModel(t, filepath.Join(cache, "0123"), "copy", 64<<20)
	l, err := catalog.Scan(catalog.Folders{Dirs: []string{models}, Copies: cache})
	if err != nil || len(l.Entries) != 1 || l.Entries[0].Record.Name != "copy.safetensors" || len(l.Skipped) != 1 || !l.Skipped[0].Growing {
		t.Errorf("the listing is %+v, %v", l, err)
	}
}

func TestDiffusionModelIsHashedBeforeItsEncoder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		writeSparseModel(t, dir, "diffusion", 8<<20)
		writeSparseModel(t, dir, "encoder", 40<<20)
		m, err := New(t.Context(), Config{Folders: catalog.Folders{Dirs: []string{dir}}, Log: slog.New(slog.DiscardHandler)})
		if err != nil {
			t.Fatal(err)
		}
		diffusion, encoder := m.Listing().Entries[0], m.Listing().Entries[1]
		plans := map[string]*pb.Plan{"e": {Model: encoder.Record.Id, Recorded: &pb.RecordedModel{Part: "text_encoder"}}}
		pieces, wasFirst := 0, false
		m.cfg.Working = func() (bool, <-chan struct{}) { // called before each piece
			if pieces++; pieces == 8 {
				plans["d"], plans["e"].Eviction = &pb.Plan{Model: diffusion.Record.Id}, &pb.Eviction{}
			}
			m.SetPlans(plans)
			wasFirst = wasFirst || pieces > 8 && m.hashes.version(diffusion.Path).Sums != ""
			return pieces > 7, nil
		}
		m.hashes.update(m.Listing())
		go m.HashFiles(t.Context())
		synctest.Wait()
		if !wasFirst || m.hashes.version(encoder.Path).Sums == "" {
			t.Error("want both files hashed, the diffusion model first")
		}
		const needed, interruptions = 3 + 11, 2 // each header is a piece
		if pieces > needed+interruptions*3 {    // each of up to three threads may see an interruption
			t.Errorf("%d pieces were begun, although the files have %d", pieces, needed)
		}
	})
}
