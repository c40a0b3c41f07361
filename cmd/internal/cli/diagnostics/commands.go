// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package diagnostics implements the commands that check and measure machines and results:
// calibrate, bench, forecast, verify, compare and version. Only package cli imports it.
package diagnostics

import (
	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// Commands returns the top-level commands of this package.
func Commands(env *cmdutil.Env) []*cobra.Command {
	return []*cobra.Command{newCalibrate(env), newBench(env), newForecast(env), newVerify(env), newCompare(env), newVersion(env)}
}
