// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployspec

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func TestPrecisionFlags(t *testing.T) {
	for args, want := range map[string]string{
		"":                    "|",
		"--precision exact":   "|",
		"--precision ComfyUI": "comfyui|",
		"--precision fastest --kernels norm=reference,attention=int8": "fastest|attention=int8,norm=reference",
		"--precision fast":         "fastest",
		"--kernels attention=sage": `--kernels: kernel "attention=sage" is unknown`,
	} {
		var f Flags
		cmd := &cobra.Command{}
		f.Add(cmd)
		if err := cmd.ParseFlags(strings.Fields("--model m " + args)); err != nil {
			t.Fatal(err)
		}
		spec, err := f.Spec("d")
		if got := spec.GetPrecision() + "|" + spec.GetKernels(); err == nil && got != want || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %q, %v; want %q", args, got, err, want)
		}
	}
}
