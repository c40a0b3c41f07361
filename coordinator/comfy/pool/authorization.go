// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
)

type authorizationKey struct{}

// WithAuthorization returns a context with which Probe and ConnectPack send an Authorization header.
func WithAuthorization(ctx context.Context, header string) context.Context {
	return context.WithValue(ctx, authorizationKey{}, header)
}

func authorizationOf(ctx context.Context) string {
	header, _ := ctx.Value(authorizationKey{}).(string)
	return header
}

// newProbe returns the API of a ComfyUI that is no worker yet, and a function that closes its connections.
func newProbe(ctx context.Context, url string) (api, func()) {
	t := newTransport()
	header := authorizationOf(ctx)
	if header == "" {
		return api{base: url, http: newClient(t)}, t.CloseIdleConnections
	}
	return api{base: url, http: newClient(authorizingTransport{t, func() (string, error) { return header, nil }})}, t.CloseIdleConnections
}

// clientFor returns the HTTP client for a worker's requests and its WebSocket.
func (p *Pool) clientFor(r Registration) *http.Client {
	if r.SealedAuthorization == "" {
		return p.http
	}
	return newClient(authorizingTransport{p.cfg.Transport, func() (string, error) {
		if p.cfg.Unseal == nil {
			return "", errors.New("this coordinator cannot decrypt the credentials of workers")
		}
		return p.cfg.Unseal(r)
	}})
}

// authorizingTransport adds the Authorization header to the requests for one worker. Its client follows no redirects,
// so the header reaches no other address.
type authorizingTransport struct {
	next   http.RoundTripper
	header func() (string, error)
}

// RoundTrip implements http.RoundTripper. It drops the body of an error response that repeats the secret, because
// such bodies become part of messages.
func (t authorizingTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	header, err := t.header()
	if err != nil {
		if req.Body != nil {
			err = errors.Join(err, req.Body.Close())
		}
		return nil, err
	}
	req = req.Clone(req.Context())
	req.Header.Set("Authorization", header)
	resp, err := t.next.RoundTrip(req)
	if err != nil || resp.StatusCode < http.StatusMultipleChoices {
		return resp, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxErrorBytes))
	if err != nil || containsSecret(body, header) {
		body = nil
	}
	filtered := *resp
	filtered.Body, filtered.ContentLength = io.NopCloser(bytes.NewReader(body)), int64(len(body))
	filtered.Header.Del("Content-Length")
	return &filtered, nil
}

// containsSecret reports whether a text contains the credentials of an Authorization header, or the password in them.
func containsSecret(text []byte, header string) bool {
	scheme, credentials, _ := strings.Cut(header, " ")
	if decoded, err := base64.StdEncoding.DecodeString(credentials); err == nil && scheme == "Basic" {
		if _, password, _ := bytes.Cut(decoded, []byte(":")); len(password) > 0 && bytes.Contains(text, password) {
			return true
		}
	}
	return bytes.Contains(text, []byte(credentials))
}

// explainDenial returns the text of a response that denies access.
func explainDenial(e *statusError) string {
	return fmt.Sprintf("%s answered %d %s; if its proxy needs a password or a token, add the worker with the right --basic-auth-file or --bearer-token-file",
		e.path, e.status, http.StatusText(e.status))
}
