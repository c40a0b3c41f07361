// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package open

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/output"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

const (
	tooOld = "the coordinator has no dashboard; update distorch on the coordinator's machine"
	// maxAnswerBytes bounds the answer of POST /v1/links.
	maxAnswerBytes = 64 << 10
)

// Cluster is a cluster whose page can be opened. Only createCode holds credentials: the proxy
// gets the upstream alone.
type Cluster struct {
	upstream   *client.Upstream
	createCode func(ctx context.Context, scopes []string) (*pb.CreateLinkResponse, error)
}

// AsOperator returns the cluster of an operator's connection, which must stay open while it is used.
func AsOperator(o *cmdutil.Client) *Cluster {
	return &Cluster{
		upstream: client.NewUpstream(o.Addresses, o.WebTLS),
		createCode: func(ctx context.Context, scopes []string) (*pb.CreateLinkResponse, error) {
			return cmdutil.Call(ctx, o, "create a link", o.Page.CreateLink, &pb.CreateLinkRequest{Scopes: scopes})
		},
	}
}

// asClient returns the cluster of a connection line. Its links have the scope watch alone.
func asClient(line identity.Connection, timeout time.Duration) *Cluster {
	up := client.UpstreamOf(line)
	return &Cluster{upstream: up, createCode: func(ctx context.Context, _ []string) (*pb.CreateLinkResponse, error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		code, err := requestCode(ctx, up, line.Secret)
		if err != nil {
			return nil, fmt.Errorf("create a link: %w", err)
		}
		return code, nil
	}}
}

// requestCode calls POST /v1/links.
func requestCode(ctx context.Context, up http.RoundTripper, secret string) (*pb.CreateLinkResponse, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+identity.WebHost+"/v1/links", nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Authorization", "Bearer "+secret)
	res, err := up.RoundTrip(req)
	if err != nil {
		return nil, cmdutil.UnreachableError(err)
	}
	defer res.Body.Close()
	var answer struct {
		Code      string
		Scopes    []string
		Expires   time.Time
		Origins   []string
		PhoneURLs []string `json:"phone_urls"`
		Error     struct{ Message string }
	}
	switch err := json.NewDecoder(io.LimitReader(res.Body, maxAnswerBytes)).Decode(&answer); {
	case res.StatusCode == http.StatusNotFound:
		return nil, cmdutil.InfeasibleError(errors.New(tooOld))
	case err != nil:
		return nil, fmt.Errorf("read the coordinator's answer: %w", err)
	case res.StatusCode != http.StatusOK:
		return nil, errors.New(output.Clean(answer.Error.Message))
	}
	return &pb.CreateLinkResponse{Code: answer.Code, Scopes: answer.Scopes, ExpiresUnix: answer.Expires.Unix(), Origins: answer.Origins, PhoneUrls: answer.PhoneURLs}, nil
}
