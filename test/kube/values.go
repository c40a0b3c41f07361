// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// serveFiles is a pod of the pause image that serves a folder, for models by URL.
func serveFiles(ctx context.Context, dir, address string) error {
	s := &http.Server{Addr: address, Handler: http.FileServer(http.Dir(dir)), ReadHeaderTimeout: time.Minute}
	go func() {
		<-ctx.Done()
		_ = s.Close()
	}()
	if err := s.ListenAndServe(); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// files is a pod with the nodes' folder of models on the web.
const files = `apiVersion: v1
kind: Pod
metadata: {name: files, namespace: %[1]s, labels: {app: files}}
spec:
  containers:
    - {name: files, image: %[2]s, command: [/kube, files, /models, ":8080"], volumeMounts: [{name: models, mountPath: /models}]}
  volumes: [{name: models, hostPath: {path: %[3]s}}]
---
apiVersion: v1
kind: Service
metadata: {name: files, namespace: %[1]s}
spec: {selector: {app: files}, ports: [{port: 8080}]}
`

// asValues has models, a deployment and backups come from the values alone: helm is done when
// the deployment is there and a backup lies on its claim.
func asValues(ctx context.Context, c *cluster) error {
	const in = "values"
	if err := errors.Join(c.model(), c.namespace(ctx, in)); err != nil {
		return err
	}
	models := filepath.Join(c.dir, "models")
	if _, err := c.call(ctx, fmt.Sprintf(files, in, pauseImage, models), "kubectl", "apply", "-f", "-"); err != nil {
		return err
	}
	demo, err := os.ReadFile(filepath.Join(models, "demo.safetensors"))
	if err != nil {
		return err
	}
	values := c.bare() + fmt.Sprintf(`models: [{url: "http://files.%s.svc:8080/demo.safetensors", name: came.safetensors, digest: "sha256:%x"}]
deployments: {demo: {model: came, workload: "128x128,tokens=5"}}
backup: {enabled: true}
`, in, sha256.Sum256(demo))
	r, err := c.install(ctx, "d", in, values)
	if err != nil {
		return err
	}
	if err := r.client(ctx); err != nil {
		return err
	}
	if _, err := r.kubectl(ctx, "wait", "--for=condition=Complete", "job", "--all", waitLimit); err != nil {
		return errors.Join(err, r.stuck(ctx))
	}
	if _, err := r.paint(ctx); err != nil {
		return err
	}
	said, err := r.kubectl(ctx, "logs", "--selector=app.kubernetes.io/component=backup")
	if err == nil && !strings.Contains(said, "/backups/backup-") {
		err = fmt.Errorf("no backup was made: %s", said)
	}
	if err != nil {
		return err
	}
	// What leaves the values is removed.
	if err := r.helm(ctx, "upgrade", c.bare()); err != nil {
		return err
	}
	left, err := r.distorch(ctx, "deployments")
	if err == nil && strings.Contains(left, "demo") {
		err = fmt.Errorf("a deployment that left the values is there still:\n%s", left)
	}
	return errors.Join(err, r.remove(ctx))
}

// remove uninstalls the release and ends what else is in its namespace.
func (r *release) remove(ctx context.Context) error {
	if err := r.uninstall(ctx); err != nil {
		return err
	}
	_, err := r.c.call(ctx, "", "kubectl", "delete", "namespace", r.namespace, waitLimit)
	return err
}
