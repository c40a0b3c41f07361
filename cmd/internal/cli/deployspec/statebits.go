// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployspec

import (
	"fmt"
	"strconv"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// StateBitsHelp describes --state-bits.
const StateBitsHelp = "sequence-parallel nodes exchange the hidden state in `N` bits (2, 3 or 4), which suits slow networks and changes the result; 0 turns it off"

// StateBits returns the spec's value for --state-bits, which is 0 for an empty word.
func StateBits(word string) (uint32, error) {
	if word == "" {
		return 0, nil
	}
	if err := cmdutil.CheckChoice("state-bits", word); err != nil {
		return 0, err
	}
	bits, err := strconv.ParseUint(word, 10, 32)
	return uint32(bits), err
}

// setStateBits writes --state-bits into a spec. It refuses conflicting flags, because a local plan
// has no coordinator to do that.
func (f *Flags) setStateBits(spec *pb.DeploymentSpec) (err error) {
	if spec.StateBits, err = StateBits(f.stateBits); err != nil || spec.StateBits == 0 {
		return err
	}
	if spec.Kv != "" {
		return fmt.Errorf("--state-bits cannot be combined with --kv %s, because nodes then exchange no K and V: use one of them", spec.Kv)
	}
	if split := placement.Split(spec.Split); split == placement.SplitTensor || split == placement.SplitSums {
		return fmt.Errorf("--state-bits cannot be combined with tensor parallelism (--split %s): use one of them", split)
	}
	return nil
}
