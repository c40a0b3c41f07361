// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployspec

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/internal/kernels"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// PrecisionHelp describes --precision.
const PrecisionHelp = "`rule` for choosing GPU kernels: comfyui computes as ComfyUI would for this file on this GPU; exact uses the reference arithmetic; fastest uses every kernel that passed its trial"

// Precision returns the spec's value for --precision, which is empty for "exact".
func Precision(word string) (string, error) {
	if word = strings.ToLower(word); word == "" || word == string(kernels.Exact) {
		return "", nil
	}
	return word, cmdutil.CheckChoice("precision", word)
}

// setPrecision writes --precision and --kernels into a spec.
func (f *Flags) setPrecision(spec *pb.DeploymentSpec) (err error) {
	if spec.Precision, err = Precision(f.precision); err != nil {
		return err
	}
	forced, err := kernels.ParseForced(strings.ToLower(f.kernels))
	if err != nil {
		return fmt.Errorf("--kernels: %w", err)
	}
	spec.Kernels = forced.String()
	return nil
}
