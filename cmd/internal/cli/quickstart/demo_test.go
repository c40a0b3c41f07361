// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quickstart

import (
	"image"
	"image/color"
	"image/draw"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestDifferentDigestsFail(t *testing.T) {
	if err := checkIdentical("of both runs", "aa", "aa"); err != nil {
		t.Error(err)
	}
	if err := checkIdentical("of both runs", "aa", "bb"); err == nil || !strings.Contains(err.Error(), "of both runs differ (digests aa and bb)") {
		t.Errorf("got %v", err)
	}
}

func TestOnlyChangedStagesAreMoves(t *testing.T) {
	first := &pb.Stage{NodeName: "a", Blocks: 1}
	before := &pb.Plan{Stages: []*pb.Stage{first, {NodeName: "b", FirstBlock: 1, Blocks: 2}, {NodeName: "c", FirstBlock: 3, Blocks: 3}}}
	after := &pb.Plan{Stages: []*pb.Stage{first, {NodeName: "spare", FirstBlock: 1, Blocks: 1}, {NodeName: "c", FirstBlock: 2, Blocks: 4}}}
	if got, want := describeMoves(before, after), "block 1 to agent spare and blocks 2-5 to agent c"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	if got, want := drawSplit(before)[1], "agent b  [...######.........]  blocks 1-2"; !strings.HasPrefix(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestPreviewShowsEachImage(t *testing.T) {
	fill := func(c color.NRGBA) *image.NRGBA {
		img := image.NewNRGBA(image.Rect(0, 0, 32, 32))
		draw.Draw(img, image.Rect(0, 16, 32, 32), image.NewUniform(c), image.Point{}, draw.Src)
		return img
	}
	var text strings.Builder
	c := &console{out: cmdutil.Printer{W: &text}, hasColour: true}
	c.printPreviews([]*image.NRGBA{fill(color.NRGBA{R: 255, A: 255}), fill(color.NRGBA{B: 255, A: 255})}, "left", "right")
	rows := strings.Split(strings.TrimSuffix(text.String(), "\n"), "\n")
	const black, red, blue = "[38;5;16;48;5;16m", "[38;5;196;48;5;196m", "[38;5;21;48;5;21m"
	if len(rows) != 8 || strings.Count(rows[3], black) != 32 || strings.Count(rows[4], red) != 16 || strings.Count(rows[4], blue) != 16 || !strings.HasSuffix(rows[4], "right") {
		t.Errorf("got %q", rows)
	}
}

func TestResultReplacesStatus(t *testing.T) {
	var text strings.Builder
	c := &console{out: cmdutil.Printer{W: &text}, status: &text}
	c.showStatus("waiting")
	c.printResult("done")
	if got, want := text.String(), "\r   waiting ...\r              \r   done\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestPipeGetsPlainText(t *testing.T) {
	if c := newConsole(&cmdutil.Env{Stdout: io.Discard, Stderr: io.Discard}, false); c.hasColour || c.status != nil {
		t.Errorf("got %+v", c)
	}
}

func TestOnlyEqualAgentsShareCalibration(t *testing.T) {
	agents := pipelineAgents(2, halfMemory)
	s := &localCluster{dir: t.TempDir(), started: agents[:1]}
	file := func(name string) string {
		return filepath.Join(string(assemble.Calibrations(filepath.Join(s.dir, name))), "cpu.json")
	}
	if err := os.MkdirAll(filepath.Dir(file("a")), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(file("a"), []byte("{}"), 0o600); err != nil {
		t.Fatal(err)
	}
	s.reuseCalibration(agents[1])
	s.reuseCalibration(spareAgent(agents))
	if b, spare := cmdutil.FileExists(file("b")), cmdutil.FileExists(file("spare")); b || !spare {
		t.Errorf("b has the calibration: %t, the spare has it: %t; want only the spare", b, spare)
	}
}
