// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"context"
	"strconv"
)

// Utilisation returns the percentage of time for which each NVIDIA GPU was computing just now, by
// UUID. A GPU is missing if nvidia-smi does not report it.
func Utilisation(ctx context.Context) map[string]int {
	ctx, cancel := context.WithTimeout(ctx, driverTimeout)
	defer cancel()
	d := discovery{Options: Options{Run: run}}
	_, out, err := d.smiRun(ctx, "--query-gpu=uuid,utilization.gpu", "--format=csv,noheader,nounits")
	if err != nil {
		return nil
	}
	table, err := rows(out, 2)
	if err != nil {
		return nil
	}
	percent := map[string]int{}
	for _, row := range table {
		if n, err := strconv.Atoi(value(row[1])); err == nil {
			percent[value(row[0])] = n
		}
	}
	return percent
}
