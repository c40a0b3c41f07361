// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sharing

import (
	"fmt"
	"testing"
)

func TestReadLoadsSkipsInvalidLines(t *testing.T) {
	got := ""
	const output = `GPU-a, [N/A], 1\nUnable to determine the device\nGPU-b, 97, 2, 42.50, 170.00, 210, 2100\r\n` +
		`GPU-c, 5, 1, 20.00, [N/A], 1050, 2100\n`
	readLoads(t.Context(), "printf", []string{output}, func(uuid string, s Sample) {
		got += fmt.Sprintln(uuid, s.Percent, int64(s.Used), s.Power, s.Clock)
	})
	if got != "GPU-b 97 2097152 0.25 0.1\nGPU-c 5 1048576 0 0.5\n" {
		t.Errorf("reported %q", got)
	}
}
