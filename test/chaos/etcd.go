// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/test/support/cluster"
)

// etcdLeader is the coordinator whose etcd leads the others', which need not be the one
// that leads the cluster.
func (w *world) etcdLeader(ctx context.Context) (string, error) {
	var errs []error
	for _, p := range w.c.Processes() {
		if !strings.HasPrefix(p.Name, cluster.Coordinator) {
			continue
		}
		told, err := w.metrics(ctx, p.Name)
		if strings.Contains(told, "\netcd_server_is_leader 1\n") {
			return p.Name, nil
		}
		errs = append(errs, err)
	}
	return "", fmt.Errorf("no coordinator's etcd leads: %w", errors.Join(errs...))
}

// metrics is what a process tells Prometheus, on its host alone.
func (w *world) metrics(ctx context.Context, name string) (string, error) {
	raw, err := os.ReadFile(filepath.Join(w.disks[name].Path(), "data", "health.json"))
	if err != nil {
		return "", err
	}
	var at struct{ Address string }
	if err := json.Unmarshal(raw, &at); err != nil {
		return "", err
	}
	t := &http.Transport{DialContext: w.host(name).Dial, DisableKeepAlives: true}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+at.Address+"/metrics", nil)
	if err != nil {
		return "", err
	}
	res, err := (&http.Client{Transport: t, Timeout: answerWithin}).Do(req)
	if err != nil {
		return "", err
	}
	defer res.Body.Close()
	all, err := io.ReadAll(res.Body)
	return string(all), err
}
