"""The configuration of an nginx in front of the page."""

NGINX = """
daemon off; master_process off; pid "{folder}/pid"; error_log stderr; worker_processes 1;
events {{ }}
http {{
  access_log off;
  client_body_temp_path "{folder}"; proxy_temp_path "{folder}"; fastcgi_temp_path "{folder}";
  uwsgi_temp_path "{folder}"; scgi_temp_path "{folder}";
  server {{
    listen 127.0.0.1:{listen};
    {locations}
  }}
}}
"""


def write_nginx_config(folder, listen, page_port, locations):
    """Return the file's path. In ``locations``, 4370 stands for the page's port."""
    locations = locations.replace(":4370", f":{page_port}").replace("/etc/nginx", str(folder))
    config = folder / "nginx.conf"
    config.write_text(NGINX.format(folder=folder, listen=listen, locations=locations))
    return config
