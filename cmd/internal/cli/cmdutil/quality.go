// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"context"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/model/quality"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// qualityTimeout is the longest delay that each step of sending a quality report adds to a command.
const qualityTimeout = time.Second

// SubmitQuality sends a measurement to the coordinator for the dashboard. A failure is only a debug
// message, because the command has its result and the coordinator may be older.
func (o *Client) SubmitQuality(ctx context.Context, m *quality.Measurement) {
	timeout := qualityTimeout
	if m.Previews != nil { // up to 800 kB, which may cross a slow link
		timeout = max(timeout, o.Timeout)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	data, err := m.Encode()
	if err == nil {
		_, err = o.Quality.Submit(ctx, &pb.QualityReport{Measurement: data})
	}
	if err != nil {
		o.Log.Debug("cannot send the quality report", "coordinator", o.Address, "error", err)
	}
}

// OfferQuality is SubmitQuality for a command that needs no cluster. It does nothing, and prints
// nothing, unless this machine has an operator's identity and a coordinator answers.
func (env *Env) OfferQuality(cmd *cobra.Command, m *quality.Measurement) {
	quiet := &Env{Stdout: io.Discard, Stderr: io.Discard, ConfigFile: env.ConfigFile, Version: env.Version}
	cfg, log, err := quiet.LoadConfig(cmd)
	if err != nil {
		return
	}
	ctx, cancel := context.WithTimeout(cmd.Context(), qualityTimeout)
	defer cancel()
	conn, err := client.Connect(ctx, clientConfig(cfg))
	if err != nil {
		return
	}
	o := &Client{Conn: conn, Log: log}
	defer o.Disconnect()
	o.SubmitQuality(cmd.Context(), m)
}
