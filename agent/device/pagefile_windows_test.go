// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"testing"

	"github.com/distorch/distorch/model/tensor"
)

func TestCommitLimitBoundsFreeRAM(t *testing.T) {
	status := memoryStatusEx{totalPhys: 32 << 30, availPhys: 20 << 30, totalPage: 36 << 30, availPage: 5 << 30}
	free := func(drive string) tensor.Bytes {
		return map[string]tensor.Bytes{"?:": 100, "C:": 100, "D:": 1}[drive] << 30
	}
	for file, gib := range map[string]tensor.Bytes{
		``:                          5,
		`?:\pagefile.sys`:           97,
		`C:\pagefile.sys 0 0`:       97,
		`C:\pagefile.sys 4096 4096`: 5,
		`C:\pagefile.sys 4096 8192`: 9,
		`D:\pagefile.sys 0 0`:       6,
	} {
		want := Memory{Total: 32 << 30, Available: min(20, gib) << 30, Uncommittable: max(0, 20-gib) << 30, Committable: gib << 30}
		if got := status.memory([]string{file}, free); got != want {
			t.Errorf("%q: %+v, want %+v", file, got, want)
		}
	}
}
