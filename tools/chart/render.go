// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package chart renders charts/distorch as helm does and reads what comes out as
// Kubernetes would, without a cluster. It is a module of its own because helm brings
// Kubernetes' client; nothing but its own tests uses it.
package chart

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"path"
	"slices"
	"strings"

	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/common/util"
	chart "helm.sh/helm/v4/pkg/chart/v2"
	"helm.sh/helm/v4/pkg/engine"
	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	kyaml "k8s.io/apimachinery/pkg/util/yaml"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/dynamic/fake"
	"k8s.io/client-go/kubernetes/scheme"
	"sigs.k8s.io/yaml"
)

// Release is an installation to render.
type Release struct {
	Name, Namespace string
	// Kubernetes is the cluster's version, such as v1.34.0; APIs are those that it has
	// besides its own, such as gateway.networking.k8s.io/v1/TLSRoute.
	Kubernetes string
	APIs       []string
	// Has is what the cluster has already; nil: there is no cluster, as for `helm template`.
	Has []runtime.Object
}

// Render is what `helm template` prints, by the template's path, with NOTES.txt.
func (r Release) Render(c *chart.Chart, values map[string]any) (map[string]string, error) {
	caps := common.DefaultCapabilities.Copy()
	version, err := common.ParseKubeVersion(r.Kubernetes)
	if err != nil {
		return nil, err
	}
	caps.KubeVersion = *version
	caps.APIVersions = append(slices.Clone(caps.APIVersions), r.APIs...)
	all, err := util.ToRenderValues(c, values, common.ReleaseOptions{Name: r.Name, Namespace: r.Namespace, Revision: 1, IsInstall: true}, caps)
	if err != nil {
		return nil, err
	}
	if r.Has == nil {
		return engine.Render(c, all)
	}
	return engine.RenderWithClientProvider(c, all, played{fake.NewSimpleDynamicClient(scheme.Scheme, r.Has...)})
}

// played answers a template's lookup.
type played struct{ cluster *fake.FakeDynamicClient }

func (p played) GetClientFor(apiVersion, kind string) (dynamic.NamespaceableResourceInterface, bool, error) {
	resource, _ := meta.UnsafeGuessKindToResource(schema.FromAPIVersionAndKind(apiVersion, kind))
	wide := []string{"Namespace", "Node", "PersistentVolume", "StorageClass", "RuntimeClass", "DeviceClass"}
	return p.cluster.Resource(resource), !slices.Contains(wide, kind), nil
}

// Objects reads the manifests among rendered files: a field that Kubernetes does not
// know, a value of the wrong type and a key that stands twice are errors. Of kinds
// that are not Kubernetes' own, only the form is checked.
func Objects(files map[string]string) ([]runtime.Object, error) {
	decoder := serializer.NewCodecFactory(scheme.Scheme, serializer.EnableStrict).UniversalDeserializer()
	var out []runtime.Object
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if path.Ext(name) != ".yaml" {
			continue
		}
		documents := kyaml.NewYAMLReader(bufio.NewReader(strings.NewReader(files[name])))
		for {
			text, err := documents.Read()
			if errors.Is(err, io.EOF) {
				break
			}
			if err != nil {
				return nil, fmt.Errorf("%s: %w", name, err)
			}
			object, err := read(decoder, text)
			if err != nil {
				errs = append(errs, fmt.Errorf("%s: %w in\n%s", name, err, text))
			} else if object != nil {
				out = append(out, object)
			}
		}
	}
	return out, errors.Join(errs...)
}

// read is one document's object; nil if it has none.
func read(decoder runtime.Decoder, text []byte) (runtime.Object, error) {
	raw, err := yaml.YAMLToJSONStrict(text)
	if err != nil || bytes.Equal(raw, []byte("null")) {
		return nil, err
	}
	object, _, err := decoder.Decode(raw, nil, nil)
	if !runtime.IsNotRegisteredError(err) {
		return object, err
	}
	other := &unstructured.Unstructured{}
	if err := other.UnmarshalJSON(raw); err != nil {
		return nil, err
	}
	return other, nil
}
