// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command distorch runs ComfyUI's diffusion models across several machines. One binary holds
// the coordinator, the agent and the command-line client. The commands are in cmd/internal/cli.
package main

import (
	"os"

	"github.com/distorch/distorch/cmd/internal/cli"
)

// stamp is the version that `make build` sets with -X main.stamp=0.2.0.
var stamp string

func main() { os.Exit(cli.Main(stamp)) }
