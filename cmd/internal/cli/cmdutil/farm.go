// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/tunnel"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

const (
	connectionFileFlag = "connection-file"
	maxErrorBytes      = 64 << 10
	// failoverTimeout is added to the client's timeout, because a coordinator holds a request while
	// another takes over as the dispatcher.
	failoverTimeout = 10 * time.Second
)

// AddFarmFlags adds the flags of a command that calls ConnectFarm.
func AddFarmFlags(cmd *cobra.Command) {
	AddClientFlags(cmd)
	cmd.Flags().String(connectionFileFlag, "", "`file` with a connection line to use instead of the operator's identity; - reads standard input")
}

// Farm is a command's connection to the routes for prompts and batches.
type Farm struct {
	transport http.RoundTripper
	base      string // of URLs
	secret    string // of the connection line; empty for an operator
	addresses []string
	// Close ends the connection.
	Close func()
}

// FarmError is an answer that is not a success.
type FarmError struct {
	Status  int
	Code    string `json:"code"`
	Message string `json:"message"`
}

func (e *FarmError) Error() string { return output.Clean(e.Message) }

// ConnectFarm connects with the command's connection line, if it has one, or else as the operator.
func (env *Env) ConnectFarm(cmd *cobra.Command) (*Farm, error) {
	file, err := cmd.Flags().GetString(connectionFileFlag)
	if err != nil {
		return nil, err
	}
	if file == "" {
		return env.ConnectFarmAsOperator(cmd)
	}
	cfg, _, err := env.LoadConfig(cmd)
	if err != nil {
		return nil, err
	}
	line, err := client.ReadConnection(env.Stdin, file)
	if err != nil {
		return nil, UsageError(fmt.Errorf("--%s %s: %w", connectionFileFlag, file, err))
	}
	if cfg.Origin("client.coordinator").Source != "default" {
		line.Addresses = []string{cfg.Client.Coordinator}
	}
	up := client.UpstreamOf(line)
	up.ResponseHeaderTimeout = cfg.Client.Timeout + failoverTimeout
	return &Farm{transport: up, base: "https://" + identity.WebHost, secret: line.Secret, addresses: line.Addresses, Close: up.CloseIdleConnections}, nil
}

// ConnectFarmAsOperator connects with the operator's identity. The command needs the flags of AddClientFlags.
func (env *Env) ConnectFarmAsOperator(cmd *cobra.Command) (*Farm, error) {
	o, err := env.Connect(cmd)
	if err != nil {
		return nil, err
	}
	t := &http.Transport{
		DisableCompression: true, ResponseHeaderTimeout: o.Timeout + failoverTimeout, IdleConnTimeout: time.Minute,
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			ctx, cancel := context.WithCancel(cmd.Context()) // the connection outlives its first request
			timer := time.AfterFunc(o.Timeout, cancel)
			defer timer.Stop()
			return tunnel.Dial(ctx, o.Dispatcher, &pb.TunnelRequest{})
		},
	}
	return &Farm{transport: t, base: "http://" + identity.WebHost, addresses: o.Addresses, Close: func() { t.CloseIdleConnections(); o.Disconnect() }}, nil
}

// Stream is a request's body that is not held in memory.
type Stream struct {
	ContentType string
	Size        int64 // in bytes
	// Open returns the body from its start. A request that is repeated on a new connection calls it again.
	Open func() (io.ReadCloser, error)
}

// newRequest returns a request whose body is nil, a Stream, or a value to encode as JSON.
func (f *Farm) newRequest(ctx context.Context, method, path string, body any) (*http.Request, error) {
	req, err := http.NewRequestWithContext(ctx, method, f.base+path, http.NoBody)
	if err != nil || body == nil {
		return req, err
	}
	stream, ok := body.(Stream)
	if !ok {
		raw, err := json.Marshal(body)
		if err != nil {
			return nil, err
		}
		stream = Stream{"application/json", int64(len(raw)), func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(raw)), nil }}
	}
	req.Header.Set("Content-Type", stream.ContentType)
	req.ContentLength, req.GetBody = stream.Size, stream.Open
	req.Body, err = stream.Open()
	return req, err
}

// Do sends a request, with body as JSON unless it is nil or a Stream. The caller closes the response's body.
// An answer that is not a success becomes a *FarmError. Errors that are worth a retry have the exit
// code ExitUnreachable.
func (f *Farm) Do(ctx context.Context, method, path string, body any) (*http.Response, error) {
	req, err := f.newRequest(ctx, method, path, body)
	if err != nil {
		return nil, err
	}
	if f.secret != "" {
		req.Header.Set("Authorization", "Bearer "+f.secret)
	}
	res, err := f.transport.RoundTrip(req)
	switch {
	case ctx.Err() != nil && err != nil:
		return nil, context.Cause(ctx)
	case err != nil:
		return nil, UnreachableError(fmt.Errorf("cannot reach the coordinator at %s: %s", strings.Join(f.addresses, " or "), status.Convert(err).Message()))
	case res.StatusCode >= http.StatusBadRequest:
		defer res.Body.Close()
		return nil, readFarmError(res)
	}
	return res, nil
}

// JSON is Do for an answer that is decoded into out, unless out is nil.
func (f *Farm) JSON(ctx context.Context, method, path string, in, out any) error {
	res, err := f.Do(ctx, method, path, in)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	raw, err := io.ReadAll(res.Body)
	if err != nil {
		return UnreachableError(fmt.Errorf("read the coordinator's answer: %w", err))
	}
	if out == nil {
		return nil
	}
	if err := json.Unmarshal(raw, out); err != nil {
		return fmt.Errorf("read the coordinator's answer: %w", err)
	}
	return nil
}

// readFarmError returns the error of a response, with its exit code.
func readFarmError(res *http.Response) error {
	var answer struct{ Error FarmError }
	e := &answer.Error
	if json.NewDecoder(io.LimitReader(res.Body, maxErrorBytes)).Decode(&answer) != nil || e.Message == "" {
		e.Message = "the coordinator answered " + res.Status
	}
	switch e.Status = res.StatusCode; e.Status {
	case http.StatusBadRequest, http.StatusRequestEntityTooLarge:
		return UsageError(e)
	case http.StatusNotFound:
		return NotFoundError(e)
	case http.StatusServiceUnavailable:
		return UnreachableError(e)
	}
	return e
}

// DescribeEndpoint returns the line that gives the address of the ComfyUI remote worker endpoint.
func DescribeEndpoint(listen string) string {
	return "ComfyUI remote worker endpoint at http://" + listen
}
