// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployspec

import (
	"errors"
	"fmt"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/placement/allocation"
)

// parseVirtualVRAM reads --virtual-vram; its units are binary, as in allocation strings.
func (f *Flags) parseVirtualVRAM() (allocation.Bytes, error) {
	if f.virtualVRAM == "" {
		return 0, nil
	}
	n, err := allocation.ParseBytes(f.virtualVRAM)
	if err != nil || n <= 0 {
		return 0, cmdutil.UsageError(fmt.Errorf("--virtual-vram %q: want an amount such as 8GB (2^30 bytes each)", f.virtualVRAM))
	}
	cmdutil.WarnOfBareSize(f.cmd.ErrOrStderr(), "virtual-vram", f.virtualVRAM)
	return n, nil
}

// checkPlacementFlags validates the flags that control offloading and parallelism.
func (f *Flags) checkPlacementFlags() error {
	for _, flag := range [][2]string{{"compat", f.compat}, {"split", f.split}, {"kv", f.kv}, {"compute", f.compute}, {"fit", f.fit}} {
		if err := cmdutil.CheckChoice(flag[0], flag[1]); flag[1] != "" && err != nil {
			return cmdutil.UsageError(err)
		}
	}
	if f.compat != "" && f.allocation == "" {
		return cmdutil.UsageError(errors.New("--compat is for --allocation STRING"))
	}
	if f.allocation != "" && f.virtualVRAM != "" {
		return cmdutil.UsageError(errors.New("--allocation and --virtual-vram are both given; use one of them, or combine them in the string: #cuda:0;8gb;cpu"))
	}
	if len(f.pins) > 0 && (f.allocation != "" || f.virtualVRAM != "") {
		return cmdutil.UsageError(errors.New("--pin cannot be combined with --allocation or --virtual-vram: use one of them"))
	}
	if err := output.OneOf(f.storage, cmdutil.Choices("storage")); f.storage != "" && err != nil {
		return cmdutil.UsageError(fmt.Errorf("--storage %w", err))
	}
	return nil
}
