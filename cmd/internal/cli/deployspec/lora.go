// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployspec

import (
	"fmt"
	"os"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/internal/base/home"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// CutStrengths parses REF[:STRENGTH[:STRENGTH]]. REF may contain colons, as a Windows path does.
func CutStrengths(text string) (ref string, strengths []float64, err error) {
	ref = text
	for len(strengths) < 2 {
		i := strings.LastIndexByte(ref, ':')
		if i <= 0 {
			break
		}
		s, err := strconv.ParseFloat(ref[i+1:], 64)
		if err != nil {
			break
		}
		if err := lora.CheckStrength(s); err != nil {
			return "", nil, cmdutil.UsageError(fmt.Errorf("--lora %s: %w", text, err))
		}
		ref, strengths = ref[:i], append([]float64{s}, strengths...)
	}
	if ref == "" {
		return "", nil, cmdutil.UsageError(fmt.Errorf("--lora %q names no file", text))
	}
	return ref, strengths, nil
}

// ParseLoRAs parses the values of --lora and --lora-mode.
func ParseLoRAs(texts []string, mode string) (out []*pb.LoRA, err error) {
	m, err := lora.ParseMode(mode)
	if err != nil {
		return nil, cmdutil.UsageError(fmt.Errorf("--lora-mode: %w", err))
	}
	if m != lora.Add && len(texts) == 0 {
		return nil, cmdutil.UsageError(fmt.Errorf("--lora-mode %s needs a --lora", m))
	}
	for _, text := range texts {
		rest, expert := arch.CutExpert(text)
		ref, s, err := CutStrengths(rest)
		switch {
		case err != nil:
			return nil, err
		case len(s) > 1:
			return nil, cmdutil.UsageError(fmt.Errorf("--lora %s: a deployment has one strength for each LoRA; `distorch run` takes two", text))
		case len(s) == 0:
			s = []float64{1}
		}
		out = append(out, &pb.LoRA{Name: ref + expert, Mode: string(m), Strength: float32(s[0])})
	}
	return out, nil
}

// resolveLoRAs replaces local files and id prefixes by full ids. The coordinator resolves other
// references.
func resolveLoRAs(cmd *cobra.Command, o *cmdutil.Client, all []*pb.LoRA) error {
	for _, l := range all {
		ref, _ := arch.CutExpert(l.Name)
		id, err := LoRAID(cmd, o, ref)
		if err != nil {
			return err
		}
		l.Id, l.Name = id, naming.Printable(l.Name)
	}
	return nil
}

// LoRAID returns the id of a local LoRA file or of the LoRA with that id prefix. It is empty for any
// other reference.
func LoRAID(cmd *cobra.Command, o *cmdutil.Client, ref string) (string, error) {
	ref = home.Expand(ref)
	info, err := os.Stat(ref)
	if err != nil || !info.Mode().IsRegular() {
		if !IDPrefix.MatchString(ref) {
			return "", nil
		}
		return resolveModel(cmd, o, ref)
	}
	f, err := OpenCheckpoint(ref)
	if err != nil {
		return "", err
	}
	defer f.Close()
	id, err := f.QuickID()
	if err != nil {
		return "", fmt.Errorf("%s: %w", ref, err)
	}
	return id, checkHeld(cmd, o, ref, id)
}
