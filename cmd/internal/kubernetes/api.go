// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package kubernetes runs distorch in pods. It joins a pod to the cluster by its service account,
// forms the coordinators of a StatefulSet into one cluster, follows cordoned and deleted machines,
// and scales ComfyUI workers.
//
// The commands and assemble import it. It calls the API server by plain HTTPS, because a few
// calls do not justify a client library.
package kubernetes

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/network"
)

const (
	callTimeout    = 10 * time.Second
	maxAnswerBytes = 4 << 20
)

// Config locates the API server.
type Config struct {
	Server string // https://host:port; empty: as the pod's environment says
	// Account is the folder with the token, the CA (ca.crt) and the namespace of the pod's
	// service account.
	Account string
}

// API is an API server.
type API struct {
	server, account string
	client          *http.Client
}

// ErrNotFound reports that an object does not exist.
var ErrNotFound = errors.New("not found")

// ErrExists reports that an object already exists or was changed concurrently.
var ErrExists = errors.New("already exists")

// ErrForbidden reports that the service account lacks a permission.
var ErrForbidden = errors.New("forbidden for the service account")

// New reads the CA; the token is read at each call, as Kubernetes changes it.
func New(cfg Config) (*API, error) {
	server := cfg.Server
	if server == "" {
		host, port := os.Getenv("KUBERNETES_SERVICE_HOST"), os.Getenv("KUBERNETES_SERVICE_PORT")
		if host == "" {
			return nil, errors.New("KUBERNETES_SERVICE_HOST is not set, so this is not a Kubernetes pod; set the API server with kubernetes.api")
		}
		server = "https://" + net.JoinHostPort(host, cmp.Or(port, "443"))
	}
	pem, err := os.ReadFile(filepath.Join(cfg.Account, "ca.crt"))
	if err != nil {
		return nil, fmt.Errorf("service account of this pod: %w; its pod needs automountServiceAccountToken: true", err)
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("service account of this pod: %s holds no PEM certificate", filepath.Join(cfg.Account, "ca.crt"))
	}
	transport := &http.Transport{
		TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: pool}, ForceAttemptHTTP2: true,
		DialContext: network.Dialer{}.DialContext, MaxIdleConns: 2, IdleConnTimeout: time.Minute,
	}
	refuse := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse } // the token is for this server
	return &API{server: strings.TrimSuffix(server, "/"), account: cfg.Account, client: &http.Client{Transport: transport, CheckRedirect: refuse}}, nil
}

// Connect returns the API server that the configuration names.
func Connect(k config.Kubernetes) (*API, error) {
	return New(Config{Server: k.API, Account: k.AccountDir})
}

// Namespace is the pod's own.
func (a *API) Namespace() (string, error) {
	raw, err := os.ReadFile(filepath.Join(a.account, "namespace"))
	if err != nil {
		return "", fmt.Errorf("service account of this pod: %w", err)
	}
	return strings.TrimSpace(string(raw)), nil
}

// call sends in as JSON, if it is not nil, and reads the answer into out.
func (a *API) call(ctx context.Context, method, path string, in, out any) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	token, err := os.ReadFile(filepath.Join(a.account, "token"))
	if err != nil {
		return fmt.Errorf("service account of this pod: %w", err)
	}
	var body io.Reader
	if in != nil {
		raw, err := json.Marshal(in)
		if err != nil {
			return err
		}
		body = bytes.NewReader(raw)
	}
	req, err := http.NewRequestWithContext(ctx, method, a.server+path, body)
	if err != nil {
		return fmt.Errorf("kubernetes API: %w", err)
	}
	req.Header.Set("Authorization", "Bearer "+strings.TrimSpace(string(token)))
	req.Header.Set("Accept", "application/json")
	if in != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	if method == http.MethodPatch {
		req.Header.Set("Content-Type", "application/merge-patch+json")
	}
	res, err := a.client.Do(req)
	if err != nil {
		return fmt.Errorf("kubernetes API: %w", err)
	}
	defer res.Body.Close()
	raw, err := io.ReadAll(io.LimitReader(res.Body, maxAnswerBytes))
	if err != nil {
		return fmt.Errorf("kubernetes API: %s %s: %w", method, path, err)
	}
	if res.StatusCode/100 != 2 {
		return failure(method, path, res.StatusCode, raw)
	}
	if out == nil {
		return nil
	}
	if err := json.Unmarshal(raw, out); err != nil {
		return fmt.Errorf("kubernetes API: %s %s: the answer cannot be read: %w", method, path, err)
	}
	return nil
}

// failure converts an error response of the server.
func failure(method, path string, code int, raw []byte) error {
	var status struct {
		Message string `json:"message"`
	}
	said := http.StatusText(code)
	if json.Unmarshal(raw, &status) == nil && status.Message != "" {
		said = status.Message
	}
	err := fmt.Errorf("kubernetes API: %s %s: %d %.500s", method, path, code, said)
	switch code {
	case http.StatusNotFound:
		return fmt.Errorf("%w: %w", ErrNotFound, err)
	case http.StatusConflict:
		return fmt.Errorf("%w: %w", ErrExists, err)
	case http.StatusForbidden, http.StatusUnauthorized:
		return fmt.Errorf("%w: %w", ErrForbidden, err)
	}
	return err
}
