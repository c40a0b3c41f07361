// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package specs

import (
	"fmt"

	"github.com/distorch/distorch/model/codedstate"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// checkStateBits returns an error if a spec's state bits are invalid, or conflict with another setting.
func checkStateBits(s *pb.DeploymentSpec) error {
	bits := int(s.GetStateBits())
	if err := codedstate.CheckBits(bits); err != nil || bits == 0 {
		return err
	}
	switch split := placement.Split(s.GetSplit()); {
	case s.GetRecorded() != nil:
		return fmt.Errorf("state bits %d: a recorded model cannot use the coded state exchange; turn state bits off", bits)
	case s.GetKv() != "":
		return fmt.Errorf("state bits %d cannot be combined with kv %s, because nodes then exchange no K and V; omit one of them", bits, s.GetKv())
	case split == placement.SplitTensor || split == placement.SplitSums:
		return fmt.Errorf("state bits %d cannot be combined with tensor parallelism (split %s); omit one of them", bits, split)
	}
	return nil
}
