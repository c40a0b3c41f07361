// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sharing

import (
	"bufio"
	"context"
	"fmt"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/child"
	"github.com/distorch/distorch/model/tensor"
)

const (
	loadFields = "uuid,utilization.gpu,memory.used,power.draw,enforced.power.limit,clocks.gr,clocks.max.gr"
	// outputTimeout ends an nvidia-smi that hangs or buffers its output.
	outputTimeout = 10 * time.Second
	// After the end of nvidia-smi's loop, fallbackQueries single queries precede the next loop.
	fallbackInterval, fallbackQueries = 10 * time.Second, 30
)

// WatchGPUs reports the load of each NVIDIA GPU once per second until ctx ends. report must not block. It keeps one
// nvidia-smi running, because starting the program costs far more CPU time than a query.
func WatchGPUs(ctx context.Context, report func(uuid string, s Sample)) error {
	program, err := device.FindSMI()
	if err != nil {
		return err
	}
	for i := 0; ; i++ {
		args := []string{"--query-gpu=" + loadFields, "--format=csv,noheader,nounits"}
		if i%fallbackQueries == 0 {
			args = append(args, "--loop=1")
		}
		readLoads(ctx, program, args, report)
		if !backoff.Sleep(ctx, fallbackInterval) {
			return nil
		}
	}
}

// readLoads reports the valid lines of one run of nvidia-smi. A failure reports nothing, as during a driver update.
func readLoads(ctx context.Context, program string, args []string, report func(string, Sample)) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	cmd := exec.CommandContext(ctx, program, args...)
	out, err := cmd.StdoutPipe()
	if err != nil || cmd.Start() != nil {
		return
	}
	defer child.EndWithParent(cmd.Process.Pid)()
	context.AfterFunc(ctx, func() { _ = out.Close() }) // A wrapper script's child may keep the pipe open.
	timeout := time.AfterFunc(outputTimeout, cancel)
	defer timeout.Stop()
	for lines := bufio.NewScanner(out); lines.Scan(); timeout.Reset(outputTimeout) {
		uuid, numbers, _ := strings.Cut(lines.Text(), ",")
		var percent, mib int
		if _, err := fmt.Sscanf(numbers, "%d,%d", &percent, &mib); err == nil {
			fields := strings.Split(numbers, ",")
			report(uuid, Sample{
				Percent: percent, Used: tensor.Bytes(mib) * tensor.MiB, Power: parseRatio(fields, 2), Clock: parseRatio(fields, 4),
			})
		}
	}
	cancel()
	_ = cmd.Wait() // The caller retries after any result.
}

// parseRatio returns field i divided by the next one, or 0 if the driver does not report both.
func parseRatio(fields []string, i int) float64 {
	if i+1 >= len(fields) {
		return 0
	}
	value, errValue := strconv.ParseFloat(strings.TrimSpace(fields[i]), 64)
	limit, errLimit := strconv.ParseFloat(strings.TrimSpace(fields[i+1]), 64)
	if errValue != nil || errLimit != nil || limit <= 0 {
		return 0
	}
	return value / limit
}
