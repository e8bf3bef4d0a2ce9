// Runs the OpenTelemetry Collector's OTLP receiver on the address in the first argument. It prints "ready", and then
// each batch of spans that it accepts as one line of base64-encoded protobuf.
package main

import (
	"context"
	"encoding/base64"
	"fmt"
	"log"
	"os"

	"go.opentelemetry.io/collector/component"
	"go.opentelemetry.io/collector/component/componenttest"
	"go.opentelemetry.io/collector/consumer"
	"go.opentelemetry.io/collector/pdata/ptrace"
	"go.opentelemetry.io/collector/receiver"
	"go.opentelemetry.io/collector/receiver/otlpreceiver"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	factory := otlpreceiver.NewFactory()
	config := factory.CreateDefaultConfig().(*otlpreceiver.Config)
	config.Protocols.HTTP.GetOrInsertDefault().ServerConfig.NetAddr.Endpoint = os.Args[1]
	printer := must(consumer.NewTraces(func(_ context.Context, traces ptrace.Traces) error {
		fmt.Println(base64.StdEncoding.EncodeToString(must((&ptrace.ProtoMarshaler{}).MarshalTraces(traces))))
		return nil
	}))
	settings := receiver.Settings{ID: component.NewID(factory.Type()), TelemetrySettings: componenttest.NewNopTelemetrySettings()}
	started := must(factory.CreateTraces(context.Background(), settings, config, printer))
	if err := started.Start(context.Background(), componenttest.NewNopHost()); err != nil {
		log.Fatal(err)
	}
	fmt.Println("ready")
	select {}
}
