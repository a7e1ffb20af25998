{{- /* Rejects values that the schema cannot. Renders nothing. */}}
{{- $places := list }}
{{- range $zone, $spec := .Values.zones }}
{{- $places = append $places ($spec.topologyZone | default (printf "the zone %s" $zone)) }}
{{- end }}
{{- if ne (len $places) (len (uniq $places)) }}
{{- fail "two zones have the same topologyZone, so one outage could stop both" }}
{{- end }}

{{- $names := list }}
{{- range include "ringkv.nodes" . | fromJsonArray }}
{{- $names = append $names .name }}
{{- end }}
{{- range $name, $_ := .Values.weights }}
{{- if not (or (has $name $names) (has $name $.Values.drain)) }}
{{- fail (printf "weights names %s, but the nodes are %s" $name (join ", " $names)) }}
{{- end }}
{{- end }}

{{- range list "name" "zone" "data_dir" "credentials" "rejoin" "client_addr" "peer_addr" "redis_addr" "advertise_client_addr" "advertise_peer_addr" "seeds" "host_names" }}
{{- if hasKey $.Values.config . }}
{{- fail (printf "remove config.%s: the chart sets it" .) }}
{{- end }}
{{- end }}
